//! Reads the properties that decide where this machine's processes can be restored. `startup.rs`
//! gives them to the back end, and turns put them into checkpoints.

use tidepool_proto::hosts::MAX_CPU_FLAGS;
use tidepool_proto::manifest::Compat;
use tidepool_runtime::Capabilities;

use crate::error::{Context, HostError, Result};

pub fn read_compat(found: &Capabilities) -> Result<Compat> {
    let uname = rustix::system::uname();
    let info = std::fs::read_to_string("/proc/cpuinfo").context("reading /proc/cpuinfo")?;
    let mut cpu_flags = parse_cpu_flags(&info)
        .ok_or_else(|| HostError::failed("/proc/cpuinfo does not list the features of the CPU"))?;
    // The manifest bounds texts. The head of the sorted list still tells processors apart.
    cpu_flags.truncate(MAX_CPU_FLAGS);
    Ok(Compat {
        arch: uname.machine().to_string_lossy().into_owned(),
        kernel: uname.release().to_string_lossy().into_owned(),
        criu: found.criu.clone().unwrap_or_default(),
        cpu_flags,
    })
}

/// Sorts all flags for the manifest, although a restore compares only some.
fn parse_cpu_flags(cpuinfo: &str) -> Option<String> {
    let mut fields = cpuinfo.lines().filter_map(|line| line.split_once(':'));
    let (_, flags) = fields.find(|(name, _)| matches!(name.trim(), "flags" | "Features"))?;
    let mut flags = Vec::from_iter(flags.split_whitespace());
    flags.sort_unstable();
    Some(flags.join(" "))
}

/// Reads the size of the registers that the kernel has enabled. The C library keeps that number
/// from a program's start, and overruns its stack if the size changes.
#[cfg(target_arch = "x86_64")]
#[allow(unused_unsafe, reason = "newer compilers declare `cpuid` as safe")]
pub fn read_xsave_bytes() -> Option<u32> {
    const XSAVE_LEAF: u32 = 0xd;
    // SAFETY: every x86-64 CPU has the instruction, and one with xsave has this leaf.
    let read = || unsafe { std::arch::x86_64::__cpuid_count(XSAVE_LEAF, 0) }.ebx;
    std::arch::is_x86_feature_detected!("xsave").then(read)
}

#[cfg(not(target_arch = "x86_64"))]
pub fn read_xsave_bytes() -> Option<u32> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_read_on_x86_64_and_arm64_and_never_assumed() {
        let x86 = "fpu\t: yes\nflags\t\t: sse avx\nvmx flags\t: ept\n";
        assert_eq!(parse_cpu_flags(x86).unwrap(), "avx sse");
        assert_eq!(parse_cpu_flags("Features\t: fp asimd").unwrap(), "asimd fp");
        assert_eq!(parse_cpu_flags("isa\t: rv64imafdc"), None);
    }
}
