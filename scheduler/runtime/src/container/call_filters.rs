//! Keeps the filters of system calls that the OCI runtime has compiled from the `seccomp` profiles.
//! In later containers, init loads such a filter: see `docs/design/108-one-compiled-filter.md`.
//!
//! `Containers` uses it for new containers and for spares.

use super::oci_config::INIT_PATH;
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::config::SandboxSpec;
use crate::error::{Context, Result, SandboxError, blocking};
use crate::network::netns::run_on_new_thread;
use crate::resources::Resources;
use crate::resources::record::Record;
use crate::root::stage::Stage;
use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, openat2, stat};
use std::fs::File;
use std::io;
use std::sync::{Arc, OnceLock};

const PTRACE_SECCOMP_GET_FILTER: u16 = 0x420c;
/// The kernel's limit for the instructions of one filter.
const MAX_INSTRUCTIONS: usize = libc::BPF_MAXINSNS as usize;

/// A compiled filter, as init takes it in an argument.
pub(super) type CompiledFilter = Arc<str>;

/// The filter of sandboxes without nested namespaces, and of those with them.
#[derive(Default)]
pub(super) struct CallFilters([OnceLock<CompiledFilter>; 2]);

impl CallFilters {
    /// Returns nothing if the OCI runtime has to load the filter of this sandbox.
    pub(super) fn find(&self, spec: &SandboxSpec, own_init: &str) -> Option<CompiledFilter> {
        let has_own_init = spec.init.as_ref().is_none_or(|digest| digest == own_init);
        // Others may write to a mount of the host, and so replace init after `check_init`.
        let is_usable = has_own_init && spec.mounts.is_empty();
        self.locate(spec).get().filter(|_| is_usable).cloned()
    }

    /// Copies the filter of a container that has the plain profile and has not started, unless that
    /// filter is known. After a failure, the OCI runtime also compiles the next container's filter.
    pub(super) async fn learn(
        &self,
        resources: &Resources,
        record: &Record,
        spec: &SandboxSpec,
        init_pid: i32,
    ) {
        if self.locate(spec).get().is_some() {
            return;
        }
        let (cgroups, record) = (resources.cgroups.clone(), record.clone());
        let copy = move || {
            let _stopped = StoppedThreads::stop_reachable(&[init_pid], || Ok(()), |_| false)?;
            // Another process may have that pid by now, but not in this cgroup.
            if cgroups.list_processes(&record.cgroup)? != [init_pid] {
                return Err(SandboxError::NotRunning(record.name.to_string()));
            }
            read_only_filter(init_pid).context(|| "cannot read the filter".into())
        };
        // The end of the thread also releases a process that has not stopped in time.
        match blocking(move || run_on_new_thread(copy)).await {
            Ok(filter) => drop(self.locate(spec).set(filter)),
            Err(error) => tracing::debug!(%error, "cannot copy a filter of system calls"),
        }
    }

    fn locate(&self, spec: &SandboxSpec) -> &OnceLock<CompiledFilter> {
        &self.0[usize::from(spec.nested_namespaces)]
    }
}

/// Fails unless a created container is about to run the host's init, which may have no filter yet.
pub(super) fn check_init(record: &Record, init_pid: i32) -> Result<()> {
    let compare = || -> io::Result<bool> {
        let root = File::open(format!("/proc/{init_pid}/root"))?;
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        let found = fstat(openat2(root, INIT_PATH, flags, Mode::empty(), inside)?)?;
        let wanted = stat(Stage(&record.stage).init())?;
        Ok((found.st_dev, found.st_ino) == (wanted.st_dev, wanted.st_ino))
    };
    if compare().context(|| format!("cannot find {INIT_PATH} in the sandbox"))? {
        return Ok(());
    }
    Err(SandboxError::Invalid(format!(
        "a link or a mount of the sandbox hides {INIT_PATH}; remove it from the image or the mounts"
    )))
}

/// Reads the filter of a stopped process, which must have exactly one.
fn read_only_filter(pid: i32) -> io::Result<CompiledFilter> {
    let instructions = read_filter(pid, 0)?;
    match read_filter(pid, 1) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(e),
        Ok(_) => return Err(io::Error::other("the process has several filters")),
    }
    let numbers = Vec::from_iter(instructions.iter().map(u64::to_string));
    Ok(numbers.join(",").into())
}

fn read_filter(pid: i32, index: usize) -> io::Result<Vec<u64>> {
    let mut instructions = vec![0u64; MAX_INSTRUCTIONS];
    let request = PTRACE_SECCOMP_GET_FILTER.into();
    // SAFETY: an instruction has 8 bytes, so the buffer holds the longest filter.
    let count = unsafe { libc::ptrace(request, pid, index, instructions.as_mut_ptr()) };
    let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
    instructions.truncate(count);
    Ok(instructions)
}
