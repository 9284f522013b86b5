//! The CRIU plugin that makes the owner of a sandbox's user namespace an ordinary user of the host.
//!
//! The kernel counts inotify instances, pending signals and the like also for the creator of a user
//! namespace. CRIU creates it as root, so each restored sandbox would use up the limits of root.
//! This plugin gives CRIU's main process the effective user of the sandbox's root and keeps its
//! capabilities. See `docs/design/45-user-namespaces.md`.
//!
//! `build.rs` compiles this file by itself. CRIU loads the result when a dump or restore begins.

#![no_std]

use core::ffi::{CStr, c_char, c_int, c_long, c_uint, c_ulong, c_void};

#[link(name = "c")]
unsafe extern "C" {
    fn atol(text: *const c_char) -> c_long;
    fn getenv(name: *const c_char) -> *const c_char;
    fn prctl(option: c_int, ...) -> c_int;
    fn pthread_atfork(
        prepare: Option<extern "C" fn()>,
        parent: Option<extern "C" fn()>,
        child: Option<extern "C" fn()>,
    ) -> c_int;
    fn setfsgid(group: c_uint) -> c_int;
    fn setfsuid(user: c_uint) -> c_int;
    fn setresgid(real: c_uint, effective: c_uint, saved: c_uint) -> c_int;
    fn setresuid(real: c_uint, effective: c_uint, saved: c_uint) -> c_int;
}

/// The environment variable with the host's id of root in the sandbox.
const ROOT_ID: &CStr = c"TIDEPOOL_ROOT_ID";
/// Tells `setresuid` and `setresgid` to leave an id as it is.
const UNCHANGED: c_uint = c_uint::MAX;
const PR_SET_DUMPABLE: c_int = 4;
const PR_SET_SECUREBITS: c_int = 28;
/// Keeps the capabilities of a process that changes its user.
const SECBIT_NO_SETUID_FIXUP: c_ulong = 4;

/// CRIU's `cr_plugin_desc_t` of a plugin without hooks.
#[repr(C)]
pub struct Plugin {
    name: *const c_char,
    init: extern "C" fn(stage: c_int) -> c_int,
    exit: extern "C" fn(stage: c_int, result: c_int),
    version: c_uint,
    hook_count: c_uint,
    hooks: [*const c_void; 1],
}

// SAFETY: nothing writes to it.
unsafe impl Sync for Plugin {}

/// The name by which CRIU finds a plugin.
#[unsafe(no_mangle)]
pub static CR_PLUGIN_DESC: Plugin = Plugin {
    name: c"tidepool".as_ptr(),
    init,
    exit,
    version: 0x200,
    hook_count: 0,
    hooks: [core::ptr::null()],
};

fn read_root_id() -> Option<c_uint> {
    // SAFETY: the name is a C string; the value is one and outlives the call of `atol`.
    let id = unsafe {
        let text = getenv(ROOT_ID.as_ptr());
        if text.is_null() { 0 } else { atol(text) }
    };
    c_uint::try_from(id).ok().filter(|id| *id != 0)
}

extern "C" fn init(_stage: c_int) -> c_int {
    let Some(id) = read_root_id() else { return -1 };
    // SAFETY: no pointers but to a function that lives as long as CRIU.
    let changed = unsafe {
        prctl(PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP, 0, 0, 0) == 0
            && setresgid(UNCHANGED, id, UNCHANGED) == 0
            && setresuid(UNCHANGED, id, UNCHANGED) == 0
            // The change of user has made the process non-dumpable: undo that.
            && prctl(PR_SET_DUMPABLE, 1, 0, 0, 0) == 0
            && pthread_atfork(None, None, Some(become_root)) == 0
    };
    if changed { 0 } else { -1 }
}

/// Makes CRIU's helpers root again, because only root may write the host's kernel settings.
///
/// Restored processes come from `clone3`, which does not run this. Files that a helper creates in
/// the sandbox still belong to the sandbox's root: no other owner can be stored there.
extern "C" fn become_root() {
    let Some(id) = read_root_id() else { return };
    // SAFETY: no pointers.
    unsafe {
        setresgid(UNCHANGED, 0, UNCHANGED);
        setresuid(UNCHANGED, 0, UNCHANGED);
        setfsgid(id);
        setfsuid(id);
    }
}

extern "C" fn exit(_stage: c_int, _result: c_int) {}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
