//! `init parent`: the parent process of one job. `spawn` puts it between init and the job.
//!
//! Programs such as sshd take a parent with pid 1 for a sign that they are daemons already, or
//! that their caller has died. The parent never reaps the job: it ends when the job does, and so
//! leaves the job and its exit status to init.

use crate::sys;
use std::ffi::CStr;
use std::io;

/// The path of this program in every sandbox.
pub(crate) const OWN_PATH: &CStr = c"/.tidepool/init";
/// Init takes this for the job's exit code only if the job died before it could report its pid.
const EXIT_CODE: libc::c_int = 127;

/// Forks again in a child of init, which becomes the parent. Returns true in the new process.
///
/// Returns false if no further process can be made. The caller then becomes the job itself.
pub(crate) fn fork_job() -> bool {
    // SAFETY: this process has one thread. Pointers are to constants and values on this stack,
    // and both lists end with a null pointer.
    unsafe {
        // No signal of the job's may end its parent. The job unblocks them for itself.
        let mut all: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&mut all);
        libc::sigprocmask(libc::SIG_SETMASK, &all, std::ptr::null_mut());
        match libc::fork() {
            -1 => return false,
            0 => return true,
            _ => {}
        }
        libc::setsid();
        // A new program has neither init's key nor its descriptors.
        let argv = [OWN_PATH.as_ptr(), c"parent".as_ptr(), std::ptr::null()];
        let envp = [std::ptr::null()];
        libc::execve(OWN_PATH.as_ptr(), argv.as_ptr(), envp.as_ptr());
        libc::_exit(EXIT_CODE)
    }
}

/// Waits for the end of the job, and ends this process.
pub(crate) fn run() -> ! {
    // SAFETY: `info` is a plain C structure for which zero is valid; the call fills it in.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        let flags = libc::WEXITED | libc::WNOWAIT;
        while sys::check(libc::waitid(libc::P_ALL, 0, &mut info, flags))
            .is_err_and(|e| e.kind() == io::ErrorKind::Interrupted)
        {}
        libc::_exit(EXIT_CODE)
    }
}
