//! Loads a probe set into the kernel. `Inspector::load` calls this. A *form* is one compilation of
//! a set; the `ext4` set has a second form for older kernels.

use aya::programs::{Iter, Program, ProgramError, RawTracePoint};
use aya::{Btf, Ebpf, EbpfLoader};

use super::options::InspectorOptions;
use super::probe_set::ProbeSet;
use super::probes::{
    LoadedProbes, MEMBER_ITERATOR, PROCESS_HOOKS, TASK_ITERATOR, WATCH_HOOKS, get_program,
};
use super::programs::{Hook, ProbeObject, objects_of};
use crate::error::{InspectorError, describe_chain};

/// Bytes of one dirty-inode entry, with the ring buffer's own header.
const LOG_ENTRY_BYTES: u32 = 32;

/// Loads the best form of a probe set that this kernel accepts.
pub(crate) fn load_probe_set(
    set: ProbeSet,
    options: &InspectorOptions,
) -> Result<LoadedProbes, InspectorError> {
    let mut forms = objects_of(set);
    if options.plainest_form {
        forms = forms.split_off(forms.len().saturating_sub(1));
    }
    // The forms come best first, so the last error is about the least demanding one.
    let mut last_error = None;
    for object in forms {
        match load_object(object, options) {
            Ok(probes) => return Ok(probes),
            Err(e) => {
                tracing::info!(
                    set = set.name(), error = %e,
                    "cannot load one form of the eBPF programs"
                );
                last_error = Some(e);
            }
        }
    }
    Err(last_error.unwrap_or_else(|| InspectorError::Object(format!("the {set} probe set"))))
}

fn load_object(
    object: &'static ProbeObject,
    options: &InspectorOptions,
) -> Result<LoadedProbes, InspectorError> {
    let btf = Btf::from_sys_fs().map_err(|e| {
        InspectorError::unsupported(
            "the kernel has no type information in /sys/kernel/btf/vmlinux (CONFIG_DEBUG_INFO_BTF)",
            e,
        )
    })?;
    let mut ebpf = create_maps(object, options, &btf)?;
    let hooks = load_hooks(&mut ebpf, object, options, &btf)?;
    load_watch_hooks(&mut ebpf)?;
    let has_member_iterator = load_iterators(&mut ebpf, &btf)? && !options.whole_readings;

    let mut probes = LoadedProbes::new(ebpf, object, hooks, has_member_iterator)?;
    // Attach once now, so that a set that cannot be attached is not chosen.
    probes.attach()?;
    probes.detach();
    Ok(probes)
}

fn create_maps(
    object: &ProbeObject,
    options: &InspectorOptions,
    btf: &Btf,
) -> Result<Ebpf, InspectorError> {
    // Twice the quota of one sandbox, so that the others keep room.
    let log_bytes = options.max_dirty_inodes.saturating_mul(2 * LOG_ENTRY_BYTES);
    EbpfLoader::new()
        .btf(Some(btf))
        .map_max_entries("WATCHED", options.max_sandboxes.max(1))
        .map_max_entries("CALLS", options.max_watched_tasks.max(1))
        .map_max_entries("LOG", ring_size(log_bytes, 4096))
        .map_max_entries("EVENTS", ring_size(options.event_bytes, 64 * 1024))
        .load(object.bytes)
        .map_err(|e| InspectorError::unsupported("the kernel rejects the eBPF maps", e))
}

/// Loads the hooks on files and processes. Returns those that are to be attached.
fn load_hooks(
    ebpf: &mut Ebpf,
    object: &ProbeObject,
    options: &InspectorOptions,
    btf: &Btf,
) -> Result<Vec<Hook>, InspectorError> {
    let mut hooks = object.file_hooks.to_vec();
    hooks.extend(PROCESS_HOOKS);
    for hook in &hooks {
        load_hook(ebpf, *hook, btf).map_err(|e| {
            let Hook { program, target } = hook;
            let needs = object.needs;
            InspectorError::unsupported(
                &format!("the kernel rejects program {program} on {target} ({needs})"),
                e,
            )
        })?;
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
    for hook in WATCH_HOOKS {
        let program: &mut RawTracePoint = get_program(ebpf, hook.program)?;
        program.load().map_err(|e| {
            InspectorError::unsupported(&format!("the kernel rejects program {}", hook.program), e)
        })?;
    }
    Ok(())
}

/// Loads both task iterators. Returns whether the fast one, which is optional, can be used.
fn load_iterators(ebpf: &mut Ebpf, btf: &Btf) -> Result<bool, InspectorError> {
    let iterator: &mut Iter = get_program(ebpf, TASK_ITERATOR)?;
    iterator.load("task", btf).map_err(|e| {
        InspectorError::unsupported(
            "the kernel has no task iterator for eBPF (it needs Linux 5.15 or newer)",
            e,
        )
    })?;
    let members: &mut Iter = get_program(ebpf, MEMBER_ITERATOR)?;
    let loaded = members.load("task", btf).inspect_err(|e| {
        tracing::info!(
            error = %describe_chain(e),
            "cannot read the tasks of one sandbox alone, reading all tasks of the host"
        );
    });
    Ok(loaded.is_ok())
}

/// A ring buffer's size has to be a power of two and at least a page.
fn ring_size(bytes: u32, least: u32) -> u32 {
    bytes.clamp(least, 1 << 30).next_power_of_two()
}
