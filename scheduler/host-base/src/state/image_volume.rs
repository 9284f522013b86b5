//! The ext4 for images, in a sparse file of a state directory that lies on another file system.
//! `state_dir.rs` mounts it. The mount outlives the daemon, since running sandboxes need it.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{major, minor, statfs, statvfs};

use crate::error::{Context, HostError, Result};
use crate::state::programs::run_program;

const EXT4_MAGIC: u64 = 0xef53;
const MIB: u64 = 1 << 20;
/// A larger ext4 would need other options of `mkfs.ext4` to grow.
const MAX_DEFAULT_BYTES: u64 = 8 << 40;
/// The tables and the journal of an ext4 take less than this part of its file.
const OVERHEAD_PART: u64 = 8;

pub(super) fn is_ext4(path: &Path) -> Result<bool> {
    let st = statfs(path).context(format!("looking at the file system of {}", path.display()))?;
    Ok(st.f_type as u64 == EXT4_MAGIC)
}

fn read_size(dir: &Path) -> Result<u64> {
    let disk = statvfs(dir).context(format!("reading the size of {}", dir.display()))?;
    Ok(disk.f_blocks.saturating_mul(disk.f_frsize))
}

pub(super) struct ImageVolume {
    file: PathBuf,
    pub(super) mount_point: PathBuf,
    bytes: u64,
    /// Nothing had mounted the volume before this daemon, so no sandbox uses it.
    was_unused: bool,
}

impl ImageVolume {
    /// Mounts the volume of a state directory, and makes it if it is absent. Without `gib`, the
    /// volume is as large as the disk.
    pub(super) fn mount(root: &Path, gib: Option<u64>) -> Result<Self> {
        let mut volume = Self {
            file: root.join("fs.img"),
            mount_point: root.join("fs"),
            bytes: match gib {
                Some(gib) => gib.saturating_mul(1 << 30),
                None => read_size(root)?.clamp(1 << 30, MAX_DEFAULT_BYTES) / MIB * MIB,
            },
            was_unused: false,
        };
        let at = &volume.mount_point;
        fs::create_dir_all(at).context(format!("making {}", at.display()))?;
        if is_ext4(at)? {
            return Ok(volume);
        }
        if !volume.file.exists() {
            volume.format()?;
        }
        // An earlier pod may have left a mount in a namespace of its own.
        let devices = Command::new("losetup").arg("-j").arg(&volume.file).output();
        volume.was_unused = devices.is_ok_and(|out| out.status.success() && out.stdout.is_empty());
        volume.attach()?;
        Ok(volume)
    }

    fn attach(&self) -> Result<()> {
        // `discard` gives the space of evicted images back to the disk.
        let options = ["-o", "loop,noatime,discard,noinit_itable"];
        let paths = [&self.file, &self.mount_point];
        run_program(Command::new("mount").args(options).args(paths))
    }

    fn format(&self) -> Result<()> {
        let new = self.file.with_extension("img.tmp");
        let file = File::create(&new).context(format!("making {}", new.display()))?;
        file.set_len(self.bytes).context("sizing the ext4 image")?;
        // The file reads as zeros, so nothing needs to be written in advance.
        let lazily = "lazy_itable_init=1,lazy_journal_init=1";
        let options = ["-q", "-F", "-m", "0", "-E", lazily];
        run_program(Command::new("mkfs.ext4").args(options).arg(&new))?;
        file.sync_all().context("syncing the ext4 image")?;
        fs::rename(&new, &self.file).context("placing the ext4 image")
    }

    /// Grows a volume that is smaller than its setting. If the kernel refuses that, an unused
    /// volume is made anew, provided that it `has_only_images`, which the store has too. Returns
    /// the refusal if the volume stays as it is.
    pub(super) fn grow(&self, has_only_images: bool) -> Result<Option<HostError>> {
        if read_size(&self.mount_point)? >= self.bytes - self.bytes / OVERHEAD_PART {
            return Ok(None);
        }
        let Err(refusal) = self.resize() else {
            return Ok(None);
        };
        if !self.was_unused || !has_only_images {
            return Ok(Some(refusal));
        }
        tracing::info!(error = %refusal, "cannot grow the file system of images, making it anew");
        run_program(Command::new("umount").arg(&self.mount_point))?;
        self.format()?;
        self.attach().map(|()| None)
    }

    /// Needs `CAP_SYS_RESOURCE`. A second call finishes an interrupted one.
    fn resize(&self) -> Result<()> {
        let enlarge = || {
            let file = File::options().write(true).open(&self.file)?;
            file.set_len(self.bytes.max(file.metadata()?.len()))?;
            file.sync_all()
        };
        enlarge().context(format!("enlarging {}", self.file.display()))?;
        let device = self.find_device().context("finding its loop device")?;
        run_program(Command::new("losetup").arg("--set-capacity").arg(&device))?;
        run_program(Command::new("resize2fs").arg(&device))
    }

    fn find_device(&self) -> std::io::Result<PathBuf> {
        let number = fs::metadata(&self.mount_point)?.dev();
        let link = fs::read_link(format!(
            "/sys/dev/block/{}:{}",
            major(number),
            minor(number)
        ))?;
        Ok(Path::new("/dev").join(link.file_name().unwrap_or_default()))
    }
}
