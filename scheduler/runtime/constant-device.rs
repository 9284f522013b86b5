//! The library that every dynamically linked program of a sandbox preloads. It reports the first
//! device number of the sandbox's files, whose real one changes with each restore and fork. See
//! `docs/design/49-file-identity.md`.
//!
//! `build.rs` compiles this file by itself. It makes the system calls of the replaced functions, so
//! it fits every version of the C library. It must also load into programs without a C library:
//! take every outside symbol through `find_symbol`.

#![no_std]

use core::ffi::{CStr, c_int};
use core::sync::atomic::{AtomicPtr, AtomicU64, Ordering::Relaxed};

/// The host writes the real number here. A restored process finds the new one in its mapping.
const DEVICE_FILE: &CStr = c"/.tidepool/device";
/// For another file system that gets the first number. The kernel would give this minor out after a
/// million mounts.
const SPARE_DEVICE: u64 = encode_device(0, 0xf_ffff);
/// The host finds the first word in this library, and writes the number into the second. By the
/// third it tells this library from that of release 48473922, which needs the C library.
static FIRST_DEVICE: [u64; 3] = [
    u64::from_ne_bytes(*b"1st dev:"),
    0,
    u64::from_ne_bytes(*b"no libc."),
];
/// These compare the results of `stat` with `/proc`, and remember nothing. They get real numbers.
const PROC_TOOLS: [&[u8]; 4] = [b"fuser\0", b"lsof\0", b"lsfd\0", b"lslocks\0"];

const SYS_CLOSE: usize = 3;
const SYS_STAT: usize = 4;
const SYS_FSTAT: usize = 5;
const SYS_LSTAT: usize = 6;
const SYS_MMAP: usize = 9;
const SYS_OPENAT: usize = 257;
const SYS_NEWFSTATAT: usize = 262;
const SYS_STATX: usize = 332;
const AT_FDCWD: usize = -100_isize as usize;
const AT_SYMLINK_NOFOLLOW: usize = 0x100;
const O_CLOEXEC: usize = 0x8_0000;
const PROT_READ: usize = 1;
const MAP_PRIVATE: usize = 2;
/// The words of `struct stat`, which begins with the device and the inode number.
const STAT_WORDS: usize = 18;
/// The place of `stx_dev_major` and `stx_dev_minor` in `struct statx`.
const STATX_DEVICE_OFFSET: usize = 136;

/// Stands in for the file in a changed root. No file system has the device 0.
static NO_DEVICE: AtomicU64 = AtomicU64::new(0);
static REAL_DEVICE: AtomicPtr<AtomicU64> = AtomicPtr::new(core::ptr::null_mut());

/// Maps the file before the program can restrict its own system calls.
#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() -> u64 = read_real_device;

/// Returns the address of a symbol, or null if the program lacks it. Stable Rust has weak
/// references only in assembly.
macro_rules! find_symbol {
    ($name:literal) => {{
        let address: *const ();
        // SAFETY: reads an entry that the loader has filled.
        unsafe {
            core::arch::asm!(
                concat!(".weak ", $name),
                concat!("mov {}, qword ptr [rip + ", $name, "@GOTPCREL]"),
                out(reg) address,
                options(pure, nomem, nostack, preserves_flags),
            );
        }
        address
    }};
}

#[cfg(own_size)]
#[path = "own-size.rs"]
mod own_size;

const fn encode_device(major: u32, minor: u32) -> u64 {
    (minor as u64 & 0xff) | (major as u64) << 8 | (minor as u64 & !0xff) << 12
}

/// Returns the result of a system call, or the negated error number.
unsafe fn call_kernel(number: usize, arguments: [usize; 5]) -> isize {
    let result;
    // SAFETY: the caller vouches for the arguments.
    unsafe {
        core::arch::asm!(
            "syscall",
            inlateout("rax") number => result,
            in("rdi") arguments[0],
            in("rsi") arguments[1],
            in("rdx") arguments[2],
            in("r10") arguments[3],
            in("r8") arguments[4],
            in("r9") 0,
            lateout("rcx") _,
            lateout("r11") _,
            options(nostack),
        );
    }
    result
}

fn set_errno(number: c_int) {
    type Locate = Option<extern "C" fn() -> *mut c_int>;
    let address = find_symbol!("__errno_location");
    // SAFETY: this function of the C library returns the address of the thread's `errno`.
    unsafe {
        if let Some(locate) = core::mem::transmute::<*const (), Locate>(address) {
            *locate() = number;
        }
    }
}

fn is_proc_tool() -> bool {
    let variable = find_symbol!("__progname").cast::<*const u8>();
    // SAFETY: this variable of the C library is a pointer.
    let name = unsafe { variable.as_ref() }.map_or(core::ptr::null(), |name| *name);
    // SAFETY: the name is a C string, and a comparison ends at its zero at the latest.
    let is_at = |(at, byte): (usize, &u8)| unsafe { !name.is_null() && *name.add(at) == *byte };
    PROC_TOOLS
        .iter()
        .any(|tool| tool.iter().enumerate().all(is_at))
}

/// Returns the number to report for `device`, while that of the root is `real`.
fn translate_device(device: u64, real: u64) -> u64 {
    // SAFETY: a static. The compiler must not assume its value.
    let first = unsafe { (&raw const FIRST_DEVICE).read_volatile() }[1];
    if device == real {
        first
    } else if device == first && real != 0 {
        SPARE_DEVICE
    } else {
        device
    }
}

fn map_device_file() -> Option<*mut AtomicU64> {
    if is_proc_tool() {
        return None;
    }
    let path = DEVICE_FILE.as_ptr() as usize;
    // SAFETY: the path is a C string, and the kernel chooses the address.
    unsafe {
        let file = call_kernel(SYS_OPENAT, [AT_FDCWD, path, O_CLOEXEC, 0, 0]);
        let file = usize::try_from(file).ok()?;
        let address = call_kernel(SYS_MMAP, [0, 8, PROT_READ, MAP_PRIVATE, file]);
        call_kernel(SYS_CLOSE, [file, 0, 0, 0, 0]);
        (address > 0).then_some(address as *mut AtomicU64)
    }
}

extern "C" fn read_real_device() -> u64 {
    let mut device = REAL_DEVICE.load(Relaxed);
    // The constructors of other libraries run before ours, and may ask already.
    if device.is_null() {
        device = map_device_file().unwrap_or((&raw const NO_DEVICE).cast_mut());
        REAL_DEVICE.store(device, Relaxed);
    }
    // SAFETY: the mapping stays for ever.
    unsafe { (*device).load(Relaxed) }
}

/// Makes a call that reports a device, and passes the root's real device to `replace`.
unsafe fn call_and_replace(number: usize, arguments: [usize; 5], replace: impl Fn(u64)) -> c_int {
    loop {
        let real = read_real_device();
        // SAFETY: the caller vouches for the arguments.
        let result = unsafe { call_kernel(number, arguments) };
        if result < 0 {
            set_errno(-result as c_int);
            return -1;
        }
        // If the process was restored meanwhile, the result may name either device.
        if read_real_device() == real {
            replace(real);
            return 0;
        }
    }
}

unsafe fn fill_stat(number: usize, arguments: [usize; 4], stat: usize) -> c_int {
    let ([a, b, c, d], device) = (arguments, stat as *mut u64);
    // SAFETY: the kernel has just written the structure.
    unsafe {
        call_and_replace(number, [a, b, c, d, 0], |real| {
            device.write_unaligned(translate_device(device.read_unaligned(), real));
        })
    }
}

/// Defines a function of the C library, and its twin for large files.
macro_rules! replace {
    ($name:ident, $twin:ident, $parameters:tt, $number:ident, $arguments:expr, $stat:ident) => {
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name $parameters -> c_int {
            // SAFETY: the program vouches for the arguments.
            unsafe { fill_stat($number, $arguments, $stat) }
        }

        #[unsafe(no_mangle)]
        unsafe extern "C" fn $twin $parameters -> c_int {
            // SAFETY: as above.
            unsafe { fill_stat($number, $arguments, $stat) }
        }
    };
}

replace!(stat, stat64, (path: usize, to: usize), SYS_NEWFSTATAT, [AT_FDCWD, path, to, 0], to);
replace!(
    lstat, lstat64, (path: usize, to: usize),
    SYS_NEWFSTATAT, [AT_FDCWD, path, to, AT_SYMLINK_NOFOLLOW], to
);
replace!(fstat, fstat64, (fd: usize, to: usize), SYS_FSTAT, [fd, to, 0, 0], to);
replace!(
    fstatat, fstatat64, (dir: usize, path: usize, to: usize, flags: usize),
    SYS_NEWFSTATAT, [dir, path, to, flags], to
);
// Programs that were linked before glibc 2.33 call these.
replace!(__xstat, __xstat64, (_: c_int, path: usize, to: usize), SYS_STAT, [path, to, 0, 0], to);
replace!(__lxstat, __lxstat64, (_: c_int, path: usize, to: usize), SYS_LSTAT, [path, to, 0, 0], to);
replace!(__fxstat, __fxstat64, (_: c_int, fd: usize, to: usize), SYS_FSTAT, [fd, to, 0, 0], to);
replace!(
    __fxstatat, __fxstatat64, (_: c_int, dir: usize, path: usize, to: usize, flags: usize),
    SYS_NEWFSTATAT, [dir, path, to, flags], to
);

#[unsafe(no_mangle)]
unsafe extern "C" fn statx(dir: usize, path: usize, flags: usize, mask: usize, to: usize) -> c_int {
    let device = to.wrapping_add(STATX_DEVICE_OFFSET) as *mut [u32; 2];
    // SAFETY: the program vouches for the arguments, and the kernel has just written the structure.
    unsafe {
        call_and_replace(SYS_STATX, [dir, path, flags, mask, to], |real| {
            let [major, minor] = device.read_unaligned();
            // Only file systems without a disk are concerned.
            if major == 0 {
                let seen = translate_device(encode_device(0, minor), real);
                device.write_unaligned([0, (seen & 0xff | seen >> 12) as u32]);
            }
        })
    }
}

/// Derives the key of a System V object from the numbers of a file, as glibc does.
#[unsafe(no_mangle)]
unsafe extern "C" fn ftok(path: usize, project: c_int) -> c_int {
    let mut stat = core::mem::MaybeUninit::<[u64; STAT_WORDS]>::uninit();
    let to = stat.as_mut_ptr() as usize;
    // SAFETY: the buffer has the size of the structure, and is read only if the kernel wrote it.
    unsafe {
        if fill_stat(SYS_NEWFSTATAT, [AT_FDCWD, path, to, 0], to) != 0 {
            return -1;
        }
        let [device, inode] = (to as *const [u64; 2]).read();
        (inode & 0xffff | (device & 0xff) << 16) as c_int | (project & 0xff) << 24
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
