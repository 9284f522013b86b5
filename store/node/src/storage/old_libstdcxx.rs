//! Lets RocksDB run with the libstdc++ of GCC 11, which RHEL 9 and Amazon Linux 2023 have.
//!
//! GCC 12 gave `std::condition_variable::wait` a new symbol version, and RocksDB needs no other of
//! that version. With this definition, the linker does not ask for it. `ops/package` checks that.

use std::ffi::{c_int, c_void};

unsafe extern "C" {
    fn pthread_cond_wait(condition: *mut c_void, mutex: *mut c_void) -> c_int;
}

/// The start of a `std::unique_lock<std::mutex>`.
#[repr(C)]
struct UniqueLock {
    mutex: *mut c_void,
}

#[unsafe(export_name = "_ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE")]
unsafe extern "C" fn wait_for_condition(condition: *mut c_void, lock: &UniqueLock) {
    // SAFETY: in libstdc++'s ABI, both classes consist of their pthread type. The caller holds the
    // lock.
    unsafe { pthread_cond_wait(condition, lock.mutex) };
}

/// No Rust code calls the function, so the linker might skip its object.
#[used]
static LINKED: unsafe extern "C" fn(*mut c_void, &UniqueLock) = wait_for_condition;
