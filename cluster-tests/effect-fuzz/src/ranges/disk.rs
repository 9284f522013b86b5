//! A disk like that of a sandbox, and its watch with the deliberate errors of `--break`.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use rustix::mount::{UnmountFlags, unmount};
use tempfile::TempDir;
use tidepool_fs::capture::{DiskWrites, LargeFiles};
use tidepool_inspector::{DiskWatch, Inspector};
use tidepool_inspector_testing::create_scratch_dir;

/// Small, so that freed blocks are soon used again.
const DISK_BYTES: u64 = 96 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RangeBreak {
    /// Each written range lacks its last block. The fuzzer must find a miss.
    ShortWrites,
    /// The hook is not attached. The inspector must notice that, so that nothing is missed.
    NoHook,
}

pub(super) struct Disk(TempDir);

fn run_command(command: &mut Command) -> Result<()> {
    ensure!(command.status()?.success(), "{command:?} failed");
    Ok(())
}

impl Disk {
    pub(super) fn mount() -> Result<Self> {
        let disk = Self(create_scratch_dir()?);
        let (image, root) = (disk.0.path().join("disk.img"), disk.root());
        File::create(&image)?.set_len(DISK_BYTES)?;
        fs::create_dir(&root)?;
        let format = ["-qF", "-b4096", "-O^has_journal"];
        run_command(Command::new("mkfs.ext4").args(format).arg(&image))?;
        let options = ["-text4", "-oloop,noinit_itable,nobarrier"];
        run_command(Command::new("mount").args(options).args([image, root]))?;
        Ok(disk)
    }

    pub(super) fn root(&self) -> PathBuf {
        self.0.path().join("disk")
    }

    pub(super) fn watch(&self, by: &Inspector, broken: Option<RangeBreak>) -> Result<LargeFiles> {
        let watch = by.watch_disk(fs::metadata(self.root())?.dev())?;
        Ok(LargeFiles::new(Box::new(Writes { watch, broken })))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = unmount(self.root(), UnmountFlags::DETACH);
    }
}

struct Writes {
    watch: DiskWatch,
    broken: Option<RangeBreak>,
}

impl DiskWrites for Writes {
    fn take_writes(&mut self) -> Option<Vec<Range<u64>>> {
        let mut writes = self.watch.take_writes()?;
        if self.broken == Some(RangeBreak::ShortWrites) {
            writes.retain_mut(|write| {
                write.end = write.end.saturating_sub(4096);
                write.start < write.end
            });
        }
        Some(writes)
    }

    fn is_idle(&self) -> bool {
        self.watch.is_idle()
    }
}
