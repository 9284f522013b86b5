//! Decides whether processes that ran on one CPU can go on on another. `hosts.rs` asks for it.
//!
//! Programs choose their instructions when they start, so the new CPU needs all that the old one
//! had. Most flags of `/proc/cpuinfo` are no instructions, and differ between kernels on one CPU.

use std::collections::BTreeSet;

/// Flags of instructions that programs use, besides [`INSTRUCTION_FAMILIES`]. `rdrand`, `rdseed`,
/// `hle` and `rtm` are absent: kernels hide them on CPUs that still execute them.
const INSTRUCTIONS: &str = "3dnowprefetch abm adx aes apx bmi1 bmi2 cldemote clflushopt clwb \
    clzero cmov cx16 cx8 f16c fma fma4 fsgsbase fxsr gfni lahf_lm mmx movbe movdir64b movdiri \
    pclmulqdq pni popcnt rdpid rdpru rdtscp serialize sha_ni ssse3 tbm vaes vpclmulqdq waitpkg \
    xgetbv1 xop xsave xsavec xsaveopt";
/// The beginnings of further such flags.
const INSTRUCTION_FAMILIES: [&str; 3] = ["amx", "avx", "sse"];
/// Flags that add registers. Programs size their buffers for all registers once, at their start.
const REGISTERS: [&str; 3] = ["amx_tile", "avx", "avx512f"];

fn is_instruction(flag: &str) -> bool {
    let is_family = |family: &&str| flag.starts_with(family);
    INSTRUCTION_FAMILIES.iter().any(is_family) || INSTRUCTIONS.split(' ').any(|known| known == flag)
}

/// Lists why processes from a CPU with the flags `old` cannot run on one with the flags `new`.
pub(crate) fn list_cpu_misfits(old: &str, new: &str) -> Vec<String> {
    let [old, new] = [old, new].map(|flags| flags.split_whitespace().collect::<BTreeSet<_>>());
    // Every arm64 CPU has this flag, and its kernel lists only features that programs can use.
    let is_arm64 = old.contains("asimd");
    let missing = old
        .difference(&new)
        .filter(|flag| is_arm64 || is_instruction(flag));
    let added = new.difference(&old).filter(|flag| REGISTERS.contains(flag));
    let misfits: [(_, Vec<&str>); 2] = [
        ("a CPU without", missing.copied().collect()),
        (
            "a CPU with the further registers of",
            added.copied().collect(),
        ),
    ];
    let found = misfits.into_iter().filter(|(_, flags)| !flags.is_empty());
    let describe = |(what, flags): (_, Vec<_>)| format!("{what} {}", flags.join(", "));
    found.map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_that_kernels_derive_do_not_count() {
        let old = "avx avx2 constant_tsc hle invpcid_single md_clear pti rdseed sse4_2";
        assert!(list_cpu_misfits(old, "avx avx2 bmi2 cpuid_fault sse4_2").is_empty());
    }

    #[test]
    fn every_missing_feature_of_arm64_counts() {
        let misfits = list_cpu_misfits("asimd atomics fp sve", "asimd fp sha3");
        assert_eq!(misfits, ["a CPU without atomics, sve"]);
    }

    #[test]
    fn missing_instructions_and_further_registers_count() {
        let misfits = list_cpu_misfits("avx avx2 sha_ni", "avx avx512f");
        let registers = "a CPU with the further registers of avx512f";
        assert_eq!(misfits, ["a CPU without avx2, sha_ni", registers]);
    }
}
