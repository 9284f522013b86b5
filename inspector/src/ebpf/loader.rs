//! Loads a probe set into the kernel. `Inspector::load` calls this. A *form* is one compilation of
//! a set with its hooks; `ext4` and `trampoline` have a second form for older kernels.

use aya::programs::{Iter, Program, ProgramError, RawTracePoint};
use aya::{Btf, Ebpf, EbpfLoader, VerifierLogLevel};

use super::bpf_syscall::try_trampoline;
use super::disk_writes::DISK_HOOK;
use super::kernel_types::KernelTypes;
use super::options::InspectorOptions;
use super::probe_set::ProbeSet;
use super::probes::{
    LoadedProbes, MEMBER_ITERATOR, NO_SPACE_HOOKS, PROCESS_HOOKS, TASK_ITERATOR, WATCH_HOOKS,
    get_program,
};
use super::programs::{Hook, ProbeObject, TargetKind, objects_of};
use super::waits::{WAIT_HOOKS, WAIT_ITERATOR, find_signal_mask};
use crate::error::InspectorError;

/// Bytes of one dirty-inode entry, with the ring buffer's own header.
const LOG_ENTRY_BYTES: u32 = 32;

/// Loads probe sets. It reads the kernel's types once for all of them.
pub(crate) struct Loader<'a> {
    options: &'a InspectorOptions,
    kernel: Option<KernelTypes>,
}

impl<'a> Loader<'a> {
    pub(crate) fn new(options: &'a InspectorOptions) -> Self {
        Self {
            options,
            kernel: None,
        }
    }

    /// Loads the best form of a probe set that this kernel accepts.
    pub(crate) fn load_probe_set(&mut self, set: ProbeSet) -> Result<LoadedProbes, InspectorError> {
        let kernel = match &mut self.kernel {
            Some(kernel) => kernel,
            unread => unread.insert(KernelTypes::read()?),
        };
        let mut forms = objects_of(set);
        if self.options.plainest_form {
            forms = forms.split_off(forms.len().saturating_sub(1));
        }
        // The forms come best first, so the last error is about the least demanding one.
        let (mut last_error, mut last_misfit) = (None, None);
        for object in forms {
            if let Some(misfit) = kernel.find_misfit(object) {
                last_misfit = Some(InspectorError::lacking(misfit));
                continue;
            }
            match load_object(object, self.options, kernel) {
                Ok(probes) => return Ok(probes),
                Err(e) => {
                    tracing::info!(
                        set = set.name(), error = %e.describe_briefly(),
                        "cannot load one form of the eBPF programs"
                    );
                    last_error = Some(e);
                }
            }
        }
        let error = last_error.or(last_misfit);
        Err(error.unwrap_or_else(|| InspectorError::Object(format!("the {set} probe set"))))
    }
}

fn load_object(
    object: &'static ProbeObject,
    options: &InspectorOptions,
    kernel: &KernelTypes,
) -> Result<LoadedProbes, InspectorError> {
    check_trampolines(object, kernel)?;
    let btf = kernel.btf();
    let mut ebpf = create_maps(object, options, btf)?;
    let hooks = load_hooks(&mut ebpf, object, options, btf)?;
    load_watch_hooks(&mut ebpf)?;
    let rejection = load_hook(&mut ebpf, DISK_HOOK, btf).err();
    let rejection = rejection.map(|e| explain_rejection(DISK_HOOK.program, e));
    let has_member_iterator = load_iterators(&mut ebpf, btf)? && !options.whole_readings;

    let mut probes = LoadedProbes::new(ebpf, object, hooks, has_member_iterator)?;
    probes.disks.obstacle = rejection.map(|e| e.describe_briefly());
    probes.disks.is_left_out = options.leave_out.contains(&DISK_HOOK.target);
    // Attach once now, so that a set that cannot be attached is not chosen.
    probes.attach()?;
    probes.detach();
    Ok(probes)
}

/// Fails if the object hooks functions and the kernel does not allow that.
fn check_trampolines(object: &ProbeObject, kernel: &KernelTypes) -> Result<(), InspectorError> {
    let (TargetKind::Function, [hook, ..]) = (object.target_kind, object.file_hooks) else {
        return Ok(());
    };
    let tried = kernel.find_function(hook.target).map(try_trampoline);
    tried
        .unwrap_or(Ok(()))
        .map_err(|e| InspectorError::unsupported("the kernel has no eBPF trampolines", e))
}

fn create_maps(
    object: &ProbeObject,
    options: &InspectorOptions,
    btf: &Btf,
) -> Result<Ebpf, InspectorError> {
    // Twice the quota of one sandbox, so that the others keep room.
    let log_bytes = options.max_dirty_inodes.saturating_mul(2 * LOG_ENTRY_BYTES);
    EbpfLoader::new()
        .btf(btf)
        .verifier_log_level(choose_log_level())
        .override_global("SIGNAL_PENDING", &find_signal_mask(), true)
        .map_max_entries("WATCHED", options.max_sandboxes.max(1))
        .map_max_entries("WALKS", 2 * options.max_sandboxes.max(1))
        .map_max_entries("CALLS", options.max_watched_tasks.max(1))
        .map_max_entries("LOG", ring_size(log_bytes, 4096))
        .map_max_entries("EVENTS", ring_size(options.event_bytes, 64 * 1024))
        .load(object.bytes)
        .map_err(|e| InspectorError::unsupported("the kernel rejects the eBPF maps", e))
}

/// Aya loads a rejected program again to get the verifier's log, which can take minutes. Without a
/// log level, the kernel refuses that second call before it verifies anything.
pub(super) fn choose_log_level() -> VerifierLogLevel {
    if tracing::enabled!(tracing::Level::DEBUG) {
        VerifierLogLevel::default()
    } else {
        VerifierLogLevel::DISABLE
    }
}

/// Maps the failure to load a program to an error of one line. The verifier's text goes to the log.
pub(super) fn explain_rejection(program: &str, e: ProgramError) -> InspectorError {
    let what = format!("the kernel rejects program {program}");
    let ProgramError::LoadError {
        io_error,
        verifier_log,
    } = e
    else {
        return InspectorError::unsupported(&what, e);
    };
    tracing::debug!(program, error = %io_error, %verifier_log, "cannot load eBPF program");
    // Any other error number is that of aya's second call, and says nothing about the program.
    if io_error.raw_os_error() == Some(libc::EPERM) {
        return InspectorError::unsupported(&what, io_error);
    }
    InspectorError::lacking(format!(
        "{what}; RUST_LOG=tidepool_inspector=debug shows why"
    ))
}

/// Loads the hooks on files, processes and waits. Returns those that are to be attached.
fn load_hooks(
    ebpf: &mut Ebpf,
    object: &ProbeObject,
    options: &InspectorOptions,
    btf: &Btf,
) -> Result<Vec<Hook>, InspectorError> {
    let mut hooks = object.file_hooks.to_vec();
    hooks.extend(PROCESS_HOOKS);
    hooks.extend(WAIT_HOOKS);
    for hook in &hooks {
        load_hook(ebpf, *hook, btf).map_err(|e| explain_rejection(hook.program, e))?;
    }
    hooks.retain(|hook| !options.leave_out.contains(&hook.target));
    Ok(hooks)
}

fn load_hook(ebpf: &mut Ebpf, hook: Hook, btf: &Btf) -> Result<(), ProgramError> {
    match ebpf.program_mut(hook.program) {
        Some(Program::BtfTracePoint(program)) => program.load(hook.target, btf),
        Some(Program::RawTracePoint(program)) => program.load(),
        Some(Program::FEntry(program)) => program.load(hook.target, btf),
        _ => Err(ProgramError::UnexpectedProgramType),
    }
}

fn load_watch_hooks(ebpf: &mut Ebpf) -> Result<(), InspectorError> {
    for hook in WATCH_HOOKS.into_iter().chain(NO_SPACE_HOOKS) {
        let program: &mut RawTracePoint = get_program(ebpf, hook.program)?;
        program
            .load()
            .map_err(|e| explain_rejection(hook.program, e))?;
    }
    Ok(())
}

/// Loads the task iterators. Returns whether the fast one, which is optional, can be used.
fn load_iterators(ebpf: &mut Ebpf, btf: &Btf) -> Result<bool, InspectorError> {
    for name in [TASK_ITERATOR, WAIT_ITERATOR] {
        let iterator: &mut Iter = get_program(ebpf, name)?;
        iterator
            .load("task", btf)
            .map_err(|e| explain_rejection(name, e))?;
    }
    let members: &mut Iter = get_program(ebpf, MEMBER_ITERATOR)?;
    let loaded = members.load("task", btf).map_err(|e| {
        tracing::info!(
            error = %explain_rejection(MEMBER_ITERATOR, e).describe_briefly(),
            "cannot read the tasks of one sandbox alone, reading all tasks of the host"
        );
    });
    Ok(loaded.is_ok())
}

/// A ring buffer's size has to be a power of two and at least a page.
fn ring_size(bytes: u32, least: u32) -> u32 {
    bytes.clamp(least, 1 << 30).next_power_of_two()
}

#[cfg(test)]
mod tests {
    use std::io;

    use aya_obj::VerifierLog;

    use super::*;

    fn describe_rejection(errno: i32) -> String {
        let e = ProgramError::LoadError {
            io_error: io::Error::from_raw_os_error(errno),
            verifier_log: VerifierLog::new("0: R1=ctx() R10=fp0\n".repeat(4000)),
        };
        explain_rejection("tp_fork", e).describe_briefly()
    }

    #[test]
    fn rejection_is_described_without_the_verifier_log() {
        assert_eq!(
            describe_rejection(libc::EINVAL),
            "the kernel rejects program tp_fork; RUST_LOG=tidepool_inspector=debug shows why"
        );
    }

    #[test]
    fn denial_is_described_as_missing_permission() {
        let text = describe_rejection(libc::EPERM);
        assert!(text.starts_with("loading eBPF programs is not permitted"));
        assert!(!text.contains("R10"), "{text}");
    }
}
