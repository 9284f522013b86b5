//! Tells whether the sandbox in a microVM may have changed its kernel. The guest's agent loads
//! `bpf/kernel_state.bpf.c` with this.

use std::error::Error;
use std::os::fd::AsFd;

use aya::maps::Array;
use aya::programs::FEntry;
use aya::{Ebpf, EbpfLoader, include_bytes_aligned};

use super::bpf_syscall::read_recursion_misses;
use super::kernel_types::KernelTypes;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

static OBJECT: &[u8] = include_bytes_aligned!(concat!(env!("OUT_DIR"), "/KERNEL_STATE.o"));
/// The entries of `ACTS`, and then the hooks that the kernel has skipped.
const KINDS: [&str; 6] = [
    "a process used a privilege over the kernel",
    "a process wrote to a setting of the kernel, or to another file system",
    "a process opened a device",
    "a process used the kernel's keys",
    "a process wrote into the memory of another",
    "the kernel skipped a probe",
];

/// Watches all tasks outside the first pid namespace.
pub struct KernelWatch {
    ebpf: Ebpf,
    counts: [u64; KINDS.len()],
}

impl KernelWatch {
    /// `disk` is the device of the sandbox's upper, as in `stat`.
    pub fn load(disk: u64) -> Result<Self> {
        let (kernel, disk) = (
            KernelTypes::read()?,
            libc::major(disk) << 20 | libc::minor(disk),
        );
        let mut loader = EbpfLoader::new();
        loader
            .btf(kernel.btf())
            .override_global("DISK", &disk, true);
        let mut ebpf = loader.load(OBJECT)?;
        for (function, program) in ebpf.programs_mut() {
            let program: &mut FEntry = program.try_into()?;
            program.load(function, kernel.btf())?;
            program.attach()?;
        }
        Ok(Self {
            ebpf,
            counts: Default::default(),
        })
    }

    /// Describes the kinds of changes since the last take.
    pub fn take_changes(&mut self) -> Result<Vec<&'static str>> {
        let acts = Array::<_, u64>::try_from(self.ebpf.map("ACTS").ok_or("a map is missing")?)?;
        let mut counts = [0; KINDS.len()];
        for (count, read) in counts.iter_mut().zip(acts.iter()) {
            *count = read?;
        }
        for (_, program) in self.ebpf.programs() {
            counts[KINDS.len() - 1] += read_recursion_misses(program.fd()?.as_fd())?;
        }
        let before = std::mem::replace(&mut self.counts, counts);
        let changed = (0..KINDS.len()).filter(|kind| before[*kind] != counts[*kind]);
        Ok(changed.map(|kind| KINDS[kind]).collect())
    }
}
