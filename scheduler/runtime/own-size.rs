//! The part of the preloaded library that only sandboxes with `--own-size` have. It answers the
//! questions about CPUs and memory that no file answers. See `docs/design/123-own-size.md`.
//!
//! The rules of `constant-device.rs` hold here too. Loops write volatile words, since the compiler
//! would replace others by calls of `memset`.

use super::{NO_DEVICE, REAL_DEVICE, call_kernel, read_real_device, set_errno};
use core::ffi::{CStr, c_char, c_int, c_long};
use core::mem::{MaybeUninit, transmute};
use core::sync::atomic::{AtomicPtr, AtomicU64, AtomicUsize, Ordering::Relaxed};

const SYS_SYSINFO: usize = 99;
const SYS_SCHED_SETAFFINITY: usize = 203;
const SYS_SCHED_GETAFFINITY: usize = 204;
const SYS_GETCPU: usize = 309;
const EINVAL: c_int = 22;
const ENOSYS: c_int = 38;
const SC_NPROCESSORS_ONLN: c_int = 84;
const SC_PHYS_PAGES: c_int = 85;
const SC_AVPHYS_PAGES: c_int = 86;
const RTLD_NEXT: isize = -1;
const PAGE_BYTES: u64 = 4096;
/// Linux has at most 8192 CPUs.
const MASK_WORDS: usize = 128;
const MASK_BYTES: usize = MASK_WORDS * 8;

/// The mapped file, as `src/own_size/texts.rs` writes it.
#[repr(C)]
struct Size {
    device: AtomicU64,
    /// Zero where the host shows no size, as in a microVM.
    cpus: AtomicU64,
    total_bytes: AtomicU64,
    free_bytes: AtomicU64,
    shared_bytes: AtomicU64,
    /// The real CPUs on which the sandbox may run.
    allowed: [AtomicU64; MASK_WORDS],
}

/// The start of the kernel's `struct sysinfo`, whose unit is a byte on x86-64.
#[repr(C)]
struct SystemInfo {
    uptime_and_loads: [u64; 4],
    total_bytes: u64,
    free_bytes: u64,
    shared_bytes: u64,
    buffer_bytes: u64,
    total_swap: u64,
    free_swap: u64,
}

/// A program may have sized an array by any count of CPUs that it has seen.
static FEWEST_CPUS: AtomicUsize = AtomicUsize::new(usize::MAX);
/// The C library's `sched_getcpu`, which needs no system call.
static GETCPU: AtomicPtr<()> = AtomicPtr::new(core::ptr::null_mut());

#[used]
#[unsafe(link_section = ".init_array")]
static AT_START: extern "C" fn() = prepare;

extern "C" fn prepare() {
    // This notes the first count, which the program may read from a file.
    View::read();
    // A search may allocate, and allocators call `sched_getcpu`.
    GETCPU.store(find_replaced(c"sched_getcpu"), Relaxed);
}

/// Finds the C library's function of a name. Before glibc 2.34 a program may lack `dlsym`, and
/// gets null.
fn find_replaced(name: &CStr) -> *mut () {
    type Find = Option<unsafe extern "C" fn(isize, *const c_char) -> *mut ()>;
    let address = find_symbol!("dlsym");
    // SAFETY: the function has this type.
    let found = unsafe {
        let find = transmute::<*const (), Find>(address);
        find.map_or(core::ptr::null_mut(), |find| find(RTLD_NEXT, name.as_ptr()))
    };
    // `dlsym` begins after the library of its return address, so the call must not become a jump.
    core::hint::black_box(found)
}

/// A set of CPUs in the program's memory, of any length and alignment.
#[derive(Clone, Copy)]
struct CpuSet {
    bits: *mut u8,
    bytes: usize,
}

impl CpuSet {
    fn of_buffer(buffer: &mut MaybeUninit<[u64; MASK_WORDS]>) -> Self {
        Self {
            bits: buffer.as_mut_ptr().cast(),
            bytes: MASK_BYTES,
        }
    }

    unsafe fn clear_from(self, first_byte: usize) {
        for at in first_byte..self.bytes {
            // SAFETY: the caller vouches for the set.
            unsafe { self.bits.add(at).write_volatile(0) };
        }
    }

    unsafe fn contains(self, cpu: usize) -> bool {
        // SAFETY: the caller vouches for the set.
        cpu / 8 < self.bytes && unsafe { *self.bits.add(cpu / 8) } >> (cpu % 8) & 1 == 1
    }

    unsafe fn insert(self, cpu: usize) {
        if cpu / 8 < self.bytes {
            // SAFETY: the caller vouches for the set.
            unsafe { *self.bits.add(cpu / 8) |= 1 << (cpu % 8) };
        }
    }
}

/// The size at one moment.
#[derive(Clone, Copy)]
struct View {
    size: &'static Size,
    cpus: usize,
}

impl View {
    /// Returns `None` if the program is to see the truth.
    fn read() -> Option<Self> {
        read_real_device();
        let mapped = REAL_DEVICE.load(Relaxed);
        if core::ptr::eq(mapped, &NO_DEVICE) {
            return None;
        }
        // SAFETY: the mapping stays for ever, and is a whole page, with zeros after the file.
        let size = unsafe { &*mapped.cast::<Size>() };
        let cpus = size.cpus.load(Relaxed) as usize;
        if cpus != 0 && cpus < FEWEST_CPUS.load(Relaxed) {
            FEWEST_CPUS.fetch_min(cpus, Relaxed);
        }
        (cpus != 0).then_some(Self { size, cpus })
    }

    fn count_allowed_below(self, cpu: usize) -> usize {
        let words = self.size.allowed.iter().take(cpu.div_ceil(64));
        let count = |(at, word): (usize, &AtomicU64)| {
            let surplus = (at * 64 + 64).saturating_sub(cpu);
            (word.load(Relaxed) << surplus).count_ones() as usize
        };
        words.enumerate().map(count).sum()
    }

    /// Visits each pair of a real and a shown CPU that stand for each other: their positions are
    /// equal modulo the smaller of the two counts.
    fn visit_pairs(self, mut visit: impl FnMut(usize, usize)) {
        let step = self.cpus.min(self.count_allowed_below(MASK_WORDS * 64));
        let (step, mut position) = (step.max(1), 0);
        for (at, word) in self.size.allowed.iter().enumerate() {
            let mut bits = word.load(Relaxed);
            while bits != 0 {
                let mut shown = position % step;
                while shown < self.cpus {
                    visit(at * 64 + bits.trailing_zeros() as usize, shown);
                    shown += step;
                }
                bits &= bits - 1;
                position += 1;
            }
        }
    }

    /// Fills `shown` with the CPUs that stand for those in `real`.
    unsafe fn show(self, real: CpuSet, shown: CpuSet) {
        // SAFETY: the caller vouches for the sets.
        unsafe {
            shown.clear_from(0);
            let mut is_empty = true;
            self.visit_pairs(|real_cpu, shown_cpu| {
                if real.contains(real_cpu) {
                    shown.insert(shown_cpu);
                    is_empty = false;
                }
            });
            // The host's CPUs have just changed, and the file is going to follow.
            if is_empty {
                (0..self.cpus).for_each(|cpu| shown.insert(cpu));
            }
        }
    }

    /// Fills `real` with the CPUs that those in `shown` stand for.
    unsafe fn resolve(self, shown: CpuSet, real: CpuSet) {
        // SAFETY: the caller vouches for the sets.
        unsafe {
            real.clear_from(0);
            self.visit_pairs(|real_cpu, shown_cpu| {
                if shown.contains(shown_cpu) {
                    real.insert(real_cpu);
                }
            });
        }
    }
}

/// Lets `read` fill a set with real CPUs, and shows it in `set`. Returns 0 or an error number.
unsafe fn read_set(set: CpuSet, read: impl Fn(CpuSet) -> c_int) -> c_int {
    let Some(view) = View::read().filter(|_| !set.bits.is_null()) else {
        return read(set);
    };
    if set.bytes < view.cpus.div_ceil(8) {
        return EINVAL;
    }
    let mut buffer = MaybeUninit::uninit();
    let real = CpuSet::of_buffer(&mut buffer);
    let error = read(real);
    if error == 0 {
        // SAFETY: the caller vouches for `set`, and `read` has filled the other.
        unsafe { view.show(real, set) };
    }
    error
}

/// Gives `write` the real CPUs that `set` stands for. Returns 0 or an error number.
unsafe fn write_set(set: CpuSet, write: impl Fn(CpuSet) -> c_int) -> c_int {
    let Some(view) = View::read().filter(|_| !set.bits.is_null() && set.bytes != 0) else {
        return write(set);
    };
    let mut buffer = MaybeUninit::uninit();
    let real = CpuSet::of_buffer(&mut buffer);
    // SAFETY: the caller vouches for `set`.
    unsafe { view.resolve(set, real) };
    write(real)
}

unsafe fn read_affinity(task: c_int, set: CpuSet) -> c_int {
    // SAFETY: the caller vouches for the set, and the kernel returns how many bytes it wrote.
    unsafe {
        read_set(set, |real| {
            let arguments = [task as usize, real.bytes, real.bits as usize, 0, 0];
            let written = call_kernel(SYS_SCHED_GETAFFINITY, arguments);
            if written < 0 {
                return -written as c_int;
            }
            real.clear_from(written as usize);
            0
        })
    }
}

unsafe fn write_affinity(task: c_int, set: CpuSet) -> c_int {
    // SAFETY: the caller vouches for the set.
    unsafe {
        write_set(set, |real| {
            let arguments = [task as usize, real.bytes, real.bits as usize, 0, 0];
            -call_kernel(SYS_SCHED_SETAFFINITY, arguments) as c_int
        })
    }
}

/// Turns an error number, or 0, into the result of a function that sets `errno`.
fn report(error: c_int) -> c_int {
    if error == 0 {
        return 0;
    }
    set_errno(error);
    -1
}

/// Passes the kernel's id of a thread to `work`. Returns 0 or an error number.
unsafe fn with_task_of(thread: usize, work: impl Fn(c_int) -> c_int) -> c_int {
    type Own = Option<extern "C" fn() -> usize>;
    type FindClock = Option<unsafe extern "C" fn(usize, *mut c_int) -> c_int>;
    let own = find_symbol!("pthread_self");
    let find_clock = find_symbol!("pthread_getcpuclockid");
    // SAFETY: these functions have these types, and the caller vouches for the thread.
    unsafe {
        let own = transmute::<*const (), Own>(own);
        if own.is_some_and(|own| own() == thread) {
            return work(0);
        }
        let Some(find_clock) = transmute::<*const (), FindClock>(find_clock) else {
            return ENOSYS;
        };
        let mut clock = 0;
        match find_clock(thread, &raw mut clock) {
            // The kernel's name of a thread's clock holds that id.
            0 => work(!(clock >> 3)),
            error => error,
        }
    }
}

/// Calls a function of the C library on the set in the attributes of a thread.
unsafe fn call_on_attributes(name: &CStr, attributes: usize, set: CpuSet) -> Option<c_int> {
    type Function = Option<unsafe extern "C" fn(usize, usize, *mut u8) -> c_int>;
    // SAFETY: the function has this type, and the caller vouches for the arguments.
    unsafe {
        let function = transmute::<*mut (), Function>(find_replaced(name))?;
        Some(function(attributes, set.bytes, set.bits))
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sched_getaffinity(task: c_int, bytes: usize, bits: *mut u8) -> c_int {
    // SAFETY: the program vouches for the arguments.
    report(unsafe { read_affinity(task, CpuSet { bits, bytes }) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sched_setaffinity(task: c_int, bytes: usize, bits: *mut u8) -> c_int {
    // SAFETY: the program vouches for the arguments.
    report(unsafe { write_affinity(task, CpuSet { bits, bytes }) })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_getaffinity_np(thread: usize, bytes: usize, bits: *mut u8) -> c_int {
    // SAFETY: the program vouches for the arguments.
    unsafe { with_task_of(thread, |task| read_affinity(task, CpuSet { bits, bytes })) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_setaffinity_np(thread: usize, bytes: usize, bits: *mut u8) -> c_int {
    // SAFETY: the program vouches for the arguments.
    unsafe { with_task_of(thread, |task| write_affinity(task, CpuSet { bits, bytes })) }
}

/// `pthread_create` gives this set to the kernel by itself. Without `dlsym`, the new thread runs
/// on all CPUs.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_attr_setaffinity_np(of: usize, bytes: usize, bits: *mut u8) -> c_int {
    let name = c"pthread_attr_setaffinity_np";
    // SAFETY: the program vouches for the arguments.
    unsafe {
        write_set(CpuSet { bits, bytes }, |real| {
            call_on_attributes(name, of, real).unwrap_or(0)
        })
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_attr_getaffinity_np(of: usize, bytes: usize, bits: *mut u8) -> c_int {
    let name = c"pthread_attr_getaffinity_np";
    // SAFETY: the program vouches for the arguments.
    unsafe {
        read_set(CpuSet { bits, bytes }, |real| {
            call_on_attributes(name, of, real).unwrap_or(ENOSYS)
        })
    }
}

fn find_real_cpu() -> c_int {
    // SAFETY: `prepare` has stored null, or the address of such a function.
    let of_libc: Option<extern "C" fn() -> c_int> = unsafe { transmute(GETCPU.load(Relaxed)) };
    if let Some(find) = of_libc {
        return find();
    }
    let mut cpu = 0;
    // SAFETY: the kernel writes one number.
    let error = unsafe { -call_kernel(SYS_GETCPU, [&raw mut cpu as usize, 0, 0, 0, 0]) };
    if report(error as c_int) == 0 { cpu } else { -1 }
}

#[unsafe(no_mangle)]
extern "C" fn sched_getcpu() -> c_int {
    match (find_real_cpu(), View::read()) {
        (real @ 0.., Some(view)) => {
            (view.count_allowed_below(real as usize) % FEWEST_CPUS.load(Relaxed).max(1)) as c_int
        }
        (real, _) => real,
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sysinfo(info: *mut SystemInfo) -> c_int {
    // SAFETY: the program vouches for the structure, and the kernel has just written it.
    unsafe {
        let error = -call_kernel(SYS_SYSINFO, [info as usize, 0, 0, 0, 0]) as c_int;
        if let (0, Some(View { size, .. })) = (error, View::read()) {
            let info = &mut *info;
            info.total_bytes = size.total_bytes.load(Relaxed);
            info.free_bytes = size.free_bytes.load(Relaxed);
            info.shared_bytes = size.shared_bytes.load(Relaxed);
            (info.buffer_bytes, info.total_swap, info.free_swap) = (0, 0, 0);
        }
        report(error)
    }
}

#[unsafe(no_mangle)]
extern "C" fn sysconf(name: c_int) -> c_long {
    type Ask = Option<extern "C" fn(c_int) -> c_long>;
    let count_pages = |bytes: &AtomicU64| (bytes.load(Relaxed) / PAGE_BYTES) as c_long;
    let of_libc = find_symbol!("__sysconf");
    match (name, View::read()) {
        (SC_NPROCESSORS_ONLN, Some(view)) => view.cpus as c_long,
        (SC_PHYS_PAGES, Some(view)) => count_pages(&view.size.total_bytes),
        (SC_AVPHYS_PAGES, Some(view)) => count_pages(&view.size.free_bytes),
        // SAFETY: this is the C library's other name of the function.
        _ => match unsafe { transmute::<*const (), Ask>(of_libc) } {
            Some(ask) => ask(name),
            None => report(ENOSYS).into(),
        },
    }
}

#[unsafe(no_mangle)]
extern "C" fn get_phys_pages() -> c_long {
    count_pages(|info| info.total_bytes)
}

#[unsafe(no_mangle)]
extern "C" fn get_avphys_pages() -> c_long {
    count_pages(|info| info.free_bytes)
}

fn count_pages(select: fn(&SystemInfo) -> u64) -> c_long {
    // The whole structure has 14 words.
    let mut buffer = MaybeUninit::<[u64; 14]>::uninit();
    let info = buffer.as_mut_ptr().cast();
    // SAFETY: the buffer is read only if the kernel wrote it.
    unsafe {
        match sysinfo(info) {
            0 => (select(&*info) / PAGE_BYTES) as c_long,
            _ => -1,
        }
    }
}
