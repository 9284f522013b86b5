//! The first step of init in a container whose OCI runtime has loaded no filter of system calls.
//!
//! Init loads the filter that the host names, gives up the capability that this takes, and starts
//! again. See `docs/design/108-one-compiled-filter.md`.

use crate::sys::check;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

const CAP_SYS_ADMIN: libc::c_ulong = 21;

/// Returns only after a failure. `filter` has the instructions as numbers, with commas between.
pub(crate) fn run(filter: &str) -> io::Result<!> {
    let program = std::env::args_os().next();
    let program = program.ok_or(io::ErrorKind::InvalidInput)?;
    let instructions: Result<Vec<u64>, _> = filter.split(',').map(str::parse).collect();
    load_filter(&instructions.map_err(io::Error::other)?)?;
    // SAFETY: no pointers. The new program gets its capabilities from the bounding set.
    check(unsafe { libc::prctl(libc::PR_CAPBSET_DROP, CAP_SYS_ADMIN, 0, 0, 0) })?;
    Err(Command::new(program).exec())
}

fn load_filter(instructions: &[u64]) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: instructions.len().try_into().map_err(io::Error::other)?,
        filter: instructions.as_ptr().cast_mut().cast(),
    };
    // runc sets this flag too.
    let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    // SAFETY: an instruction has 8 bytes. The kernel only reads them, and they outlive the call.
    let result = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
    check(result as libc::c_int).map(drop)
}
