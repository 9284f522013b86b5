//! Commands of bpf(2) that aya does not offer: counting skipped runs, an iterator over one task,
//! and a trial of trampolines. `probes` and `loader` call them.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use aya_obj::generated::bpf_attr;

const BPF_PROG_LOAD: libc::c_long = 5;
const BPF_OBJ_GET_INFO_BY_FD: libc::c_long = 15;
const BPF_LINK_CREATE: libc::c_long = 28;
const BPF_ITER_CREATE: libc::c_long = 33;
/// `BPF_TRACE_ITER` of `enum bpf_attach_type`.
const TRACE_ITER: u32 = 28;
/// `BPF_TRACE_FENTRY` of `enum bpf_attach_type`.
const TRACE_FENTRY: u32 = 24;
/// `BPF_PROG_TYPE_TRACING` of `enum bpf_prog_type`.
const PROG_TYPE_TRACING: u32 = 26;

/// The member of `union bpf_attr` for info commands.
#[repr(C)]
#[derive(Default)]
struct InfoAttr {
    bpf_fd: u32,
    info_len: u32,
    info: u64,
}

/// How often the kernel skipped a program because it was already running on that CPU.
///
/// # Errors
/// The kernel's error.
pub(crate) fn read_recursion_misses(program: BorrowedFd<'_>) -> io::Result<u64> {
    /// Offset of `recursion_misses` in `struct bpf_prog_info`, which is part of the kernel's API.
    const OFFSET: usize = 208;
    let mut info = [0u64; 32];
    let mut attr = InfoAttr {
        bpf_fd: program.as_raw_fd().cast_unsigned(),
        info_len: u32::try_from(size_of_val(&info)).unwrap_or(0),
        info: info.as_mut_ptr() as u64,
    };
    // SAFETY: `info` is `info_len` zeroed bytes, which asks for no optional arrays; it outlives the
    // call.
    unsafe { bpf(BPF_OBJ_GET_INFO_BY_FD, &raw mut attr) }?;
    Ok(info[OFFSET / 8])
}

/// The member of `union bpf_attr` for iterator links.
#[repr(C)]
#[derive(Default)]
struct LinkAttr {
    program: u32,
    target: u32,
    attach_type: u32,
    flags: u32,
    iter_info: u64,
    iter_info_len: u32,
    pad: u32,
}

/// The member of `union bpf_iter_link_info` for tasks.
#[repr(C)]
#[derive(Default)]
struct TaskInfo {
    tid: u32,
    pid: u32,
    pid_fd: u32,
    pad: u32,
}

/// The member of `union bpf_attr` for iterators.
#[repr(C)]
#[derive(Default)]
struct IterAttr {
    link: u32,
    flags: u32,
}

/// Links a task iterator to one task. [`run_iterator`] runs it.
///
/// # Errors
/// The kernel's error; before Linux 6.1 there are no such iterators.
pub(crate) fn link_iterator_to_task(program: BorrowedFd<'_>, tid: u32) -> io::Result<OwnedFd> {
    let mut info = TaskInfo {
        tid,
        ..TaskInfo::default()
    };
    let mut attr = LinkAttr {
        program: program.as_raw_fd().cast_unsigned(),
        attach_type: TRACE_ITER,
        iter_info: (&raw mut info) as u64,
        iter_info_len: u32::try_from(size_of_val(&info)).unwrap_or(0),
        ..LinkAttr::default()
    };
    // SAFETY: `info` is `iter_info_len` bytes and outlives the call.
    let fd = unsafe { bpf(BPF_LINK_CREATE, &raw mut attr) }?;
    // SAFETY: a new descriptor that nothing else owns.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Runs a linked iterator. The returned file holds its output.
///
/// # Errors
/// The kernel's error.
pub(crate) fn run_iterator(link: BorrowedFd<'_>) -> io::Result<File> {
    let mut attr = IterAttr {
        link: link.as_raw_fd().cast_unsigned(),
        ..IterAttr::default()
    };
    // SAFETY: no pointers.
    let fd = unsafe { bpf(BPF_ITER_CREATE, &raw mut attr) }?;
    // SAFETY: a new descriptor that nothing else owns.
    Ok(unsafe { File::from_raw_fd(fd) })
}

/// Loads and drops an empty program for the entry of the kernel function with this BTF id.
///
/// # Errors
/// The kernel's error, which is `EPERM` if it forbids trampolines.
pub(crate) fn try_trampoline(function: u32) -> io::Result<()> {
    // r0 = 0; exit
    let code: [[u8; 8]; 2] = [[0xb7, 0, 0, 0, 0, 0, 0, 0], [0x95, 0, 0, 0, 0, 0, 0, 0]];
    // SAFETY: the union holds only integers.
    let mut attr: bpf_attr = unsafe { std::mem::zeroed() };
    attr.__bindgen_anon_3.prog_type = PROG_TYPE_TRACING;
    attr.__bindgen_anon_3.expected_attach_type = TRACE_FENTRY;
    attr.__bindgen_anon_3.attach_btf_id = function;
    attr.__bindgen_anon_3.insn_cnt = 2;
    attr.__bindgen_anon_3.insns = code.as_ptr() as u64;
    attr.__bindgen_anon_3.license = c"Dual MIT/GPL".as_ptr() as u64;
    // SAFETY: `code` has `insn_cnt` instructions and outlives the call.
    let fd = unsafe { bpf(BPF_PROG_LOAD, &raw mut attr) }?;
    // SAFETY: a new descriptor that nothing else owns.
    drop(unsafe { OwnedFd::from_raw_fd(fd) });
    Ok(())
}

/// Calls bpf(2).
///
/// # Safety
/// `attr` must be the member of `union bpf_attr` for this command, with valid pointers.
unsafe fn bpf<T>(command: libc::c_long, attr: *mut T) -> io::Result<i32> {
    // SAFETY: the caller vouches for `attr`; its size is the type's.
    let answer = unsafe { libc::syscall(libc::SYS_bpf, command, attr, size_of::<T>()) };
    if answer < 0 {
        Err(io::Error::last_os_error())
    } else {
        i32::try_from(answer).map_err(io::Error::other)
    }
}
