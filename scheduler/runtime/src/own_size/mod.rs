//! Shows a container its own CPUs and memory in place of the host's, by files on its stage. See
//! `docs/design/123-own-size.md`.
//!
//! `Containers` makes and completes the files, `Resources` resizes them, and `ProcessorShares` and
//! each new job refresh them.

mod cpu_dir;
mod files;
mod gaps;
mod machine;
mod texts;

pub(crate) use gaps::find_gap;

use self::files::{make_dir, overwrite, rewrite};
use self::machine::HostCpus;
use self::texts::{CpuTimes, Memory};
use crate::config::{MAX_SHOWN_CPUS, SandboxSpec};
use crate::error::{Context, Result};
use crate::resources::cgroup::Cgroups;
use crate::resources::record::Record;
use crate::root::stage::Stage;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The covered directory, and the covered files.
pub(crate) const CPU_DIR: &str = "/sys/devices/system/cpu";
pub(crate) const PROC_FILES: [&str; 3] = [CPUINFO, MEMINFO, STAT];
const CPUINFO: &str = "/proc/cpuinfo";
const MEMINFO: &str = "/proc/meminfo";
const STAT: &str = "/proc/stat";
/// An empty file that every [`CPU_DIR`] has.
pub(crate) const EMPTY_CPU_FILE: &str = "uevent";
const NOTE: &str = "note.json";
const NEW_NOTE: &str = "note.part";

/// A refresh must not write the old size over the new one of a resize.
static WRITING: Mutex<()> = Mutex::new(());

/// The facts that a refresh needs. They lie on the stage, so they outlive the daemon.
#[derive(Serialize, Deserialize)]
struct Note {
    cpus: usize,
    memory_bytes: u64,
    huge_page_bytes: u64,
    /// Absent until the container exists.
    init_pid: Option<i32>,
}

/// The files by which one container sees its size. All methods block.
#[derive(Clone)]
pub(crate) struct SizeFiles {
    stage: PathBuf,
    cgroup: String,
}

/// Returns the file or directory on the stage that is mounted at a covered path.
pub(crate) fn locate_cover(stage: Stage<'_>, covered: &str) -> PathBuf {
    let name = Path::new(covered).file_name();
    stage.own_size().join(name.unwrap_or_default())
}

/// Shows the limits of `spec` to a sandbox that sees its own size. An `init_pid` is kept for later
/// calls.
pub(crate) fn show_size(
    cgroups: &Cgroups,
    record: &Record,
    spec: &SandboxSpec,
    init_pid: Option<i32>,
) -> Result<()> {
    SizeFiles::of(record).map_or(Ok(()), |size| size.write(cgroups, spec, init_pid))
}

impl SizeFiles {
    /// Returns `None` for a sandbox that sees its host's size.
    pub(crate) fn of(record: &Record) -> Option<Self> {
        record.own_size.then(|| Self {
            stage: record.stage.clone(),
            cgroup: record.cgroup.clone(),
        })
    }

    /// Makes or rewrites all files.
    fn write(&self, cgroups: &Cgroups, spec: &SandboxSpec, init_pid: Option<i32>) -> Result<()> {
        let write = || {
            let old = self.read_note()?;
            let note = plan_note(spec, init_pid.or(old.as_ref().and_then(|old| old.init_pid)))?;
            if old.is_none() {
                make_dir(&Stage(&self.stage).own_size())?;
                rewrite(&self.locate(STAT), "")?;
                rewrite(&self.locate(MEMINFO), "")?;
            }
            if old.is_none_or(|old| old.cpus != note.cpus) {
                cpu_dir::write(&self.locate(CPU_DIR), note.cpus, HostCpus::read()?)?;
                let cpuinfo = texts::format_cpuinfo(&machine::read_first_cpu()?, note.cpus);
                rewrite(&self.locate(CPUINFO), &cpuinfo)?;
            }
            fs::write(self.locate(NEW_NOTE), serde_json::to_vec(&note)?)?;
            fs::rename(self.locate(NEW_NOTE), self.locate(NOTE))
        };
        write().context(|| "cannot show the sandbox its size".into())?;
        self.refresh(cgroups)
    }

    /// Writes the present use of memory and CPUs.
    fn refresh(&self, cgroups: &Cgroups) -> Result<()> {
        let usage = cgroups.read_usage(&self.cgroup);
        let refresh = || -> io::Result<()> {
            let _writing = WRITING.lock();
            let note = self.read_note()?.ok_or(io::ErrorKind::NotFound)?;
            let memory = Memory::new(note.memory_bytes, usage);
            let clock = machine::read_boot_clock(note.init_pid);
            let times = CpuTimes {
                cpus: note.cpus,
                used_us: usage.cpu_us,
                uptime_us: clock.uptime_us,
            };
            overwrite(&self.locate(STAT), &times.format_stat(clock.boot_time_s))?;
            let meminfo = memory.format_meminfo(note.huge_page_bytes);
            overwrite(&self.locate(MEMINFO), &meminfo)?;
            let allowed = machine::read_allowed_cpus(note.init_pid)?;
            let words = texts::encode_for_library(note.cpus, &memory, &allowed);
            let device = File::options()
                .write(true)
                .open(Stage(&self.stage).device());
            device?.write_all_at(&words, texts::DEVICE_BYTES)
        };
        refresh().context(|| "cannot show the sandbox its use of memory and CPUs".into())
    }

    /// Like [`Self::refresh`], for a caller that goes on with the old figures after a failure.
    pub(crate) fn try_refresh(&self, cgroups: &Cgroups) {
        // This is usual while the sandbox is being created or removed.
        if let Err(error) = self.refresh(cgroups) {
            tracing::debug!(cgroup = self.cgroup, %error, "cannot refresh the files of a size");
        }
    }

    fn locate(&self, covered: &str) -> PathBuf {
        locate_cover(Stage(&self.stage), covered)
    }

    fn read_note(&self) -> io::Result<Option<Note>> {
        match fs::read(self.locate(NOTE)) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            read => Ok(Some(serde_json::from_slice(&read?)?)),
        }
    }
}

/// The host's own size takes the place of a limit that `spec` lacks.
fn plan_note(spec: &SandboxSpec, init_pid: Option<i32>) -> io::Result<Note> {
    let (host_bytes, huge_page_bytes) = machine::read_memory_sizes()?;
    let cpus = match spec.cpu_millis {
        Some(millis) => millis.div_ceil(1000),
        None => (machine::read_allowed_cpus(init_pid)?.iter())
            .map(|word| word.count_ones())
            .sum(),
    };
    Ok(Note {
        cpus: cpus.clamp(1, MAX_SHOWN_CPUS) as usize,
        memory_bytes: spec.memory_bytes.unwrap_or(host_bytes),
        huge_page_bytes,
        init_pid,
    })
}
