//! The machine that QEMU shows a guest. Stored machines have the state of exactly these devices, so
//! a change here needs a new version of their format.

use super::cpu::CpuModel;
use crate::network::tap::Tap;
use crate::program_paths::find_program;
use serde::{Deserialize, Serialize};
use std::os::fd::{AsRawFd, RawFd};
use std::path::PathBuf;

// The names of the machine's files in the jail's root.
pub(super) const PROGRAMS: &str = "programs";
pub(super) const MEMORY: &str = "memory";
pub(super) const IMAGE: &str = "image";
pub(super) const DISK: &str = "disk";
pub(super) const INITRD: &str = "initrd";

pub(super) const BOARD: &str =
    "pc-q35-10.0,smm=off,sata=off,smbus=off,vmport=off,i8042=off,suppress-vmdesc=on";

/// The memory of QEMU itself, and that of an emulator's translated code.
const OWN_BYTES: u64 = 128 << 20;
const CODE_BYTES: u64 = 256 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Accelerator {
    Kvm,
    Tcg,
}

/// The CPU and the sizes that a guest learns when it boots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shape {
    pub accelerator: Accelerator,
    #[serde(default)]
    pub cpu_model: CpuModel,
    pub cpus: u32,
    pub memory_bytes: u64,
    pub image_bytes: u64,
    pub disk_bytes: u64,
}

#[derive(Debug, Clone)]
pub enum Origin {
    /// Boots with this initrd.
    Initrd(PathBuf),
    /// Goes on from this saved state of its devices.
    Devices(PathBuf),
}

/// The files of a new microVM. QEMU writes only to `disk`.
#[derive(Debug, Clone)]
pub struct VmOrder {
    pub shape: Shape,
    /// The directory with QEMU and the kernel.
    pub programs: PathBuf,
    pub memory: PathBuf,
    pub image: PathBuf,
    pub disk: PathBuf,
    pub origin: Origin,
}

/// Finds the directory that the package `tidepool-vm` or `ops/packaging/bundle-vm` has made.
pub fn find_programs() -> Option<PathBuf> {
    Some(find_program("TIDEPOOL_VM_PROGRAMS", "vm")).filter(|dir| dir.is_absolute())
}

impl Shape {
    pub(crate) fn count_host_memory(&self) -> u64 {
        let code = if self.accelerator == Accelerator::Tcg {
            CODE_BYTES
        } else {
            0
        };
        // The host's page tables grow with the guest.
        self.memory_bytes + self.memory_bytes / 128 + OWN_BYTES + code
    }
}

/// Lists the program and its arguments, with the paths inside the jail.
pub(super) fn list_arguments(order: &VmOrder, monitor: RawFd, links: &[Tap]) -> Vec<String> {
    let Shape {
        accelerator,
        cpus,
        memory_bytes,
        image_bytes,
        ..
    } = order.shape;
    let accel = match accelerator {
        Accelerator::Kvm => "kvm".into(),
        Accelerator::Tcg => format!("tcg,tb-size={}", CODE_BYTES >> 20),
    };
    let cpu = order.shape.cpu_model.build_argument();
    let all_bytes = memory_bytes + image_bytes + (1 << 30);
    let mut words = format!(
        "/{PROGRAMS}/lib/ld-linux-x86-64.so.2 --library-path /{PROGRAMS}/lib
        /{PROGRAMS}/qemu-system-x86_64 -name process=qemu-tidepool -L /{PROGRAMS}/firmware -accel {accel}
        -sandbox on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny
        -M {BOARD}
        -M memory-backend=ram,mem-merge=off,dump-guest-core=off -smp {cpus}
        -cpu {cpu}
        -nodefaults -no-user-config -display none -no-reboot -S
        -global migration.send-configuration=off -global migration.announce-rounds=0
        -chardev socket,id=monitor,fd={monitor},server=on,wait=off -mon monitor,mode=control
        -chardev stdio,id=console,signal=off -serial chardev:console
        -m {memory_bytes}B,maxmem={all_bytes}B
        -object memory-backend-file,id=ram,size={memory_bytes},mem-path=/{MEMORY},share=off,readonly=on,rom=off
        -object memory-backend-file,id=image,size={image_bytes},mem-path=/{IMAGE},share=on,readonly=on
        -device virtio-pmem-pci,memdev=image
        -blockdev file,node-name=disk,filename=/{DISK},cache.no-flush=on,discard=unmap,locking=off,drop-cache=off
        -device virtio-blk-pci,drive=disk,num-queues=1"
    );
    for (number, Tap { device, guest_mac }) in links.iter().enumerate() {
        words += &format!(
            " -netdev tap,id=link{number},fd={}
            -device virtio-net-pci,netdev=link{number},mac={guest_mac},romfile=,{NO_UDP_OFFLOAD}",
            device.as_raw_fd()
        );
    }
    let mut arguments = Vec::from_iter(words.split_whitespace().map(String::from));
    match order.origin {
        Origin::Devices(_) => arguments.extend(["-incoming", "defer"].map(String::from)),
        Origin::Initrd(_) => {
            let (kernel, line) = (
                format!("/{PROGRAMS}/vmlinuz"),
                build_kernel_line(accelerator),
            );
            arguments.extend(
                ["-kernel", &kernel, "-initrd", INITRD, "-append", &line].map(String::from),
            );
        }
    }
    arguments
}

/// These depend on the host's kernel, and would keep a machine from an older one.
const NO_UDP_OFFLOAD: &str =
    "host_uso=off,guest_uso4=off,guest_uso6=off,host_ufo=off,guest_ufo=off";

fn build_kernel_line(accelerator: Accelerator) -> String {
    // Freed memory becomes zeros, which cost no space. A huge page would be written whole.
    let line = "console=ttyS0 quiet panic=-1 init_on_free=1 init_on_alloc=0 transparent_hugepage=madvise \
                nowatchdog rcupdate.rcu_cpu_stall_suppress=1 cryptomgr.notests audit=0 lsm=landlock,yama";
    match accelerator {
        Accelerator::Kvm => line.into(),
        // An emulated guest cannot measure its own clock on a busy host.
        Accelerator::Tcg => format!(
            "{line} tsc_early_khz={} tsc=reliable no_timer_check mitigations=off",
            measure_counter_khz()
        ),
    }
}

#[cfg(target_arch = "x86_64")]
fn measure_counter_khz() -> u128 {
    use std::time::{Duration, Instant};
    // SAFETY: every x86-64 CPU has the instruction.
    let count = || unsafe { std::arch::x86_64::_rdtsc() };
    // Of several readings, the quickest was not interrupted.
    let read = || {
        let mut all = [(); 8].map(|()| (Instant::now(), count(), Instant::now()));
        all.sort_by_key(|(before, _, after)| *after - *before);
        all[0]
    };
    let (began, first, _) = read();
    std::thread::sleep(Duration::from_millis(50));
    let (ended, last, _) = read();
    u128::from(last.wrapping_sub(first)) * 1_000_000 / (ended - began).as_nanos()
}

#[cfg(not(target_arch = "x86_64"))]
fn measure_counter_khz() -> u128 {
    0
}
