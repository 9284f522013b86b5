//! Tidepool's CRIU plugin. It makes the owner of a sandbox's user namespace an ordinary user of the
//! host, and lets the host read the memory of a dump.
//!
//! The kernel counts inotify instances, pending signals and the like also for the creator of a user
//! namespace. CRIU creates it as root, so each restored sandbox would use up the limits of root.
//! This plugin gives CRIU's main process the effective user of the sandbox's root and keeps its
//! capabilities. See `docs/design/45-user-namespaces.md`.
//!
//! It also gives restored processes a cgroup namespace: see `docs/design/47-visible-limits.md`.
//!
//! CRIU also preloads it, so that it stands in for the C library's `ioctl` and `pread64` in a dump,
//! and for its `execvp` of `tar` in a restore: see `docs/design/57-fast-dumps.md`.
//!
//! `build.rs` compiles this file by itself. CRIU loads the result when a dump or restore begins.

#![no_std]

use core::ffi::{CStr, c_char, c_int, c_long, c_uint, c_ulong, c_void};
use core::sync::atomic::{AtomicBool, AtomicPtr, Ordering::Relaxed};

#[link(name = "c")]
unsafe extern "C" {
    fn access(path: *const c_char, mode: c_int) -> c_int;
    fn dlsym(library: *mut c_void, name: *const c_char) -> *mut c_void;
    fn unsetenv(name: *const c_char) -> c_int;
    fn atol(text: *const c_char) -> c_long;
    fn getenv(name: *const c_char) -> *const c_char;
    fn pread(fd: c_int, buffer: *mut c_char, len: usize, offset: c_long) -> isize;
    fn readlink(path: *const c_char, buffer: *mut u8, len: usize) -> isize;
    fn snprintf(buffer: *mut c_char, len: usize, format: *const c_char, ...) -> c_int;
    fn fstatfs(fd: c_int, status: *mut c_long) -> c_int;
    fn strcmp(one: *const c_char, other: *const c_char) -> c_int;
    fn strlen(text: *const c_char) -> usize;
    fn perror(text: *const c_char);
    fn chdir(path: *const c_char) -> c_int;
    fn mkdir(path: *const c_char, mode: c_uint) -> c_int;
    fn mknod(path: *const c_char, mode: c_uint, device: u64) -> c_int;
    fn symlink(target: *const c_char, path: *const c_char) -> c_int;
    fn lchown(path: *const c_char, user: c_uint, group: c_uint) -> c_int;
    fn chmod(path: *const c_char, mode: c_uint) -> c_int;
    fn utimensat(dir: c_int, path: *const c_char, times: *const c_long, flags: c_int) -> c_int;
    fn getpid() -> c_int;
    fn unshare(flags: c_int) -> c_int;
    fn _exit(status: c_int) -> !;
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
const CLONE_NEWCGROUP: c_int = 0x0200_0000;
const PR_SET_DUMPABLE: c_int = 4;
const PR_SET_SECUREBITS: c_int = 28;
/// Keeps the capabilities of a process that changes its user.
const SECBIT_NO_SETUID_FIXUP: c_ulong = 4;

/// Tells `dlsym` to search the libraries after this one.
const RTLD_NEXT: *mut c_void = usize::MAX as *mut c_void;
const PAGEMAP_SCAN: c_uint = 0xc060_6610;
/// The categories `PAGE_IS_FILE` and `PAGE_IS_PFNZERO`, which CRIU leaves out of a dump.
const NOT_DUMPED: u64 = 1 << 2 | 1 << 5;
const PROC_SUPER_MAGIC: c_long = 0x9fa0;
const PAGEMAP_ENTRY_BYTES: usize = 8;

/// The start and the limit of a list that `tmpfs_lists.rs` has put in place of an archive.
const LIST_MARK: &CStr = c"tidepool-list";
const MAX_LIST_BYTES: usize = 8 << 10;
const S_IFMT: c_uint = 0o170_000;
const S_IFDIR: c_uint = 0o040_000;
const S_IFLNK: c_uint = 0o120_000;
const AT_FDCWD: c_int = -100;
const AT_SYMLINK_NOFOLLOW: c_int = 0x100;
const UTIME_OMIT: c_long = (1 << 30) - 2;

/// The host reads the private pages.
static LEAVES_PAGES: AtomicBool = AtomicBool::new(false);
static HAS_CGROUP_NAMESPACE: AtomicBool = AtomicBool::new(false);
static REAL_IOCTL: AtomicPtr<c_void> = AtomicPtr::new(core::ptr::null_mut());

/// The beginning of the kernel's `pm_scan_arg`.
#[repr(C)]
struct PageScan {
    _size_flags_start: [u64; 3],
    end: u64,
    walk_end: u64,
    _output: [u64; 3],
    category_inverted: u64,
    category_mask: u64,
}

/// Answers CRIU's search for pages to dump with none, if the host reads them.
///
/// # Safety
/// As the C library's function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ioctl(fd: c_int, request: c_ulong, argument: *mut c_void) -> c_int {
    type Ioctl = unsafe extern "C" fn(c_int, c_ulong, ...) -> c_int;
    // SAFETY: the argument of this request is that structure, and the C library has an `ioctl`.
    unsafe {
        if request as c_uint == PAGEMAP_SCAN && LEAVES_PAGES.load(Relaxed) {
            let scan = argument.cast::<PageScan>();
            if (*scan).category_mask == NOT_DUMPED && (*scan).category_inverted == NOT_DUMPED {
                (*scan).walk_end = (*scan).end;
                return 0;
            }
        }
        if REAL_IOCTL.load(Relaxed).is_null() {
            REAL_IOCTL.store(dlsym(RTLD_NEXT, c"ioctl".as_ptr()), Relaxed);
        }
        core::mem::transmute::<*mut c_void, Ioctl>(REAL_IOCTL.load(Relaxed))(fd, request, argument)
    }
}

/// As [`ioctl`], for the search that CRIU makes on kernels without `PAGEMAP_SCAN`. A read of a
/// single entry stays real, since CRIU looks up the frame of the vDSO that way.
///
/// # Safety
/// As the C library's function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pread64(fd: c_int, buffer: *mut c_char, len: usize, at: c_long) -> isize {
    // SAFETY: the buffer has this length. `pread` is the C library's other name of the function.
    unsafe {
        if LEAVES_PAGES.load(Relaxed) && len > PAGEMAP_ENTRY_BYTES && is_pagemap(fd) {
            buffer.write_bytes(0, len);
            return len as isize;
        }
        pread(fd, buffer, len, at)
    }
}

fn is_pagemap(fd: c_int) -> bool {
    // The first field of a `statfs` is the type of the file system.
    let (mut status, mut link, mut path) = ([0; 32], [0; 32], [0; 128]);
    // SAFETY: each call gets the length of its buffer, and `status` is larger than a `statfs`.
    let len = unsafe {
        if fstatfs(fd, status.as_mut_ptr()) != 0 || status[0] != PROC_SUPER_MAGIC {
            return false;
        }
        let format = c"/proc/self/fd/%d".as_ptr();
        snprintf(link.as_mut_ptr(), link.len(), format, fd);
        readlink(link.as_ptr(), path.as_mut_ptr(), path.len())
    };
    let path = path.get(..len as usize);
    path.is_some_and(|path| path.ends_with(b"/pagemap"))
}

/// Does the work of `tar --extract ... --directory DIR`, if standard input is a list.
///
/// # Safety
/// As the C library's function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn execvp(program: *const c_char, mut words: *const *const c_char) -> c_int {
    type Execvp = unsafe extern "C" fn(*const c_char, *const *const c_char) -> c_int;
    // The spare zeros end all fields of an entry, wherever the list ends.
    let mut list = [0; MAX_LIST_BYTES + 8];
    // SAFETY: the read fits the buffer, and a null pointer follows the words.
    unsafe {
        let is_tar = strcmp(program, c"tar".as_ptr()) == 0;
        let has_input = is_tar && pread(0, list.as_mut_ptr(), MAX_LIST_BYTES, 0) > 0;
        if !has_input || strcmp(list.as_ptr(), LIST_MARK.as_ptr()) != 0 {
            let real = dlsym(RTLD_NEXT, c"execvp".as_ptr());
            return core::mem::transmute::<*mut c_void, Execvp>(real)(program, words);
        }
        while !(*words).is_null() && strcmp(*words, c"--directory".as_ptr()) != 0 {
            words = words.add(1);
        }
        let mut is_fine = !(*words).is_null() && chdir(*words.add(1)) == 0;
        let mut next = list.as_ptr().add(LIST_MARK.count_bytes() + 1);
        while is_fine && *next != 0 {
            is_fine = make_entry(&mut next);
        }
        if !is_fine {
            perror(c"Error: cannot fill a memory file system".as_ptr());
        }
        _exit(c_int::from(!is_fine))
    }
}

/// Makes the entry of a list at `next`, and moves behind it. Returns whether it succeeded.
///
/// # Safety
/// Seven C strings must follow one another there.
unsafe fn make_entry(next: &mut *const c_char) -> bool {
    // SAFETY: all texts are those strings, and the times are two `timespec`s.
    unsafe {
        let mut take = || {
            let field = *next;
            *next = field.add(strlen(field) + 1);
            field
        };
        let mode = atol(take()) as c_uint;
        let (user, group) = (atol(take()) as c_uint, atol(take()) as c_uint);
        let times = [0, UTIME_OMIT, atol(take()), atol(take())];
        let (name, link) = (take(), take());
        let made = match mode & S_IFMT {
            S_IFDIR if strcmp(name, c".".as_ptr()) == 0 => 0,
            S_IFDIR => mkdir(name, 0),
            S_IFLNK => symlink(link, name),
            _ => mknod(name, 0, 0),
        };
        made == 0
            && lchown(name, user, group) == 0
            && (mode & S_IFMT == S_IFLNK || chmod(name, mode & !S_IFMT) == 0)
            && utimensat(AT_FDCWD, name, times.as_ptr(), AT_SYMLINK_NOFOLLOW) == 0
    }
}

/// Runs when a worker starts, before the sandbox is frozen.
#[used]
#[unsafe(link_section = ".init_array")]
static AT_LOAD: extern "C" fn() = read_processor_ahead;

/// Has CRIU read and keep the processor's features, which takes milliseconds in a virtual machine.
extern "C" fn read_processor_ahead() {
    // SAFETY: the name is a C string, and this is the signature in compel's public header.
    unsafe {
        let function = dlsym(core::ptr::null_mut(), c"compel_cpu_has_feature".as_ptr());
        if !function.is_null() {
            core::mem::transmute::<*mut c_void, extern "C" fn(c_uint) -> bool>(function)(0);
        }
    }
}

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
    // SAFETY: the names are C strings, and CRIU has one thread.
    unsafe {
        LEAVES_PAGES.store(access(c"leave-pages".as_ptr(), 0) == 0, Relaxed);
        // CRIU's helpers may be users who cannot read this library.
        unsetenv(c"LD_PRELOAD".as_ptr());
    }
    let Some(id) = read_root_id() else { return -1 };
    // SAFETY: no pointers but to a function that lives as long as CRIU.
    let changed = unsafe {
        prctl(PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP, 0, 0, 0) == 0
            && setresgid(UNCHANGED, id, UNCHANGED) == 0
            && setresuid(UNCHANGED, id, UNCHANGED) == 0
            // The change of user has made the process non-dumpable: undo that.
            && prctl(PR_SET_DUMPABLE, 1, 0, 0, 0) == 0
            && pthread_atfork(Some(unshare_cgroup), None, Some(become_root)) == 0
    };
    if changed { 0 } else { -1 }
}

/// Gives the restored init its cgroup namespace. Init forks a helper to fill `/dev` when it has
/// entered its cgroup and has no children yet. CRIU has no hook at such a moment.
extern "C" fn unshare_cgroup() {
    // SAFETY: no pointers.
    unsafe {
        let is_due = getpid() == 1 && !HAS_CGROUP_NAMESPACE.swap(true, Relaxed);
        if is_due && unshare(CLONE_NEWCGROUP) != 0 {
            _exit(1);
        }
    }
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
