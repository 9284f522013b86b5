//! Compiles the eBPF programs in `bpf/` to objects that the library embeds.
//!
//! Needs clang with the bpf target and libbpf's headers. The kernel of the build machine does not
//! matter.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// The forms of the programs; see `bpf/effects.bpf.c`.
const FORMS: [&str; 5] = ["CTIME", "EXT4", "EXT4_RAW", "TRAMPOLINE", "SYSCALLS"];

fn main() -> ExitCode {
    match compile_all() {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("error: {message}");
            ExitCode::FAILURE
        }
    }
}

fn compile_all() -> Result<(), String> {
    println!("cargo::rerun-if-env-changed=TIDEPOOL_CLANG");
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-changed=bpf");
    let entries = fs::read_dir("bpf").map_err(|e| format!("cannot read inspector/bpf: {e}"))?;
    for entry in entries {
        let entry = entry.map_err(|e| format!("cannot read inspector/bpf: {e}"))?;
        println!("cargo::rerun-if-changed={}", entry.path().display());
    }

    let out = env::var_os("OUT_DIR").ok_or("OUT_DIR is not set")?;
    let out = PathBuf::from(out);
    let clang = find_working(&list_candidates("TIDEPOOL_CLANG", "clang")).ok_or(
        "cannot find clang to compile the eBPF programs: \
         install clang 14 or newer, or name one in TIDEPOOL_CLANG",
    )?;
    // Optional: without it the objects are ten times as large, with their debug information.
    let strip = find_working(&list_candidates("TIDEPOOL_LLVM_STRIP", "llvm-strip"));
    if strip.is_none() {
        println!(
            "cargo::warning=no llvm-strip found: the embedded eBPF objects keep their debug \
             information"
        );
    }
    let sources = FORMS.map(|form| (form, "bpf/effects.bpf.c"));
    for (form, source) in sources
        .into_iter()
        .chain([("KERNEL_STATE", "bpf/kernel_state.bpf.c")])
        .chain([("TOUCHES", "bpf/touches.bpf.c")])
    {
        let object = out.join(format!("{form}.o"));
        compile(&clang, form, source, &object)?;
        if let Some(strip) = &strip {
            let status = Command::new(strip).arg("-g").arg(&object).status();
            if !status.is_ok_and(|s| s.success()) {
                return Err(format!("{strip} cannot strip {}", object.display()));
            }
        }
    }
    Ok(())
}

fn compile(clang: &str, form: &str, source: &str, object: &Path) -> Result<(), String> {
    let arch = env::var("CARGO_CFG_TARGET_ARCH").unwrap_or_default();
    let output = Command::new(clang)
        // v3 has atomic operations that fetch, which are ordered. Linux 5.12.
        .args(["-target", "bpf", "-mcpu=v3", "-O2", "-g"])
        .args(["-Wall", "-Werror", "-c"])
        .arg(format!("-D{form}"))
        // Multiarch distributions keep <asm/types.h> here, which <linux/bpf.h> includes.
        .arg(format!("-idirafter/usr/include/{arch}-linux-gnu"))
        // A cross compiler has its headers here.
        .arg(format!("-idirafter/usr/{arch}-linux-gnu/include"))
        .arg(source)
        .arg("-o")
        .arg(object)
        .output()
        .map_err(|e| format!("cannot start {clang}: {e}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let hint = if stderr.contains("bpf/bpf_helpers.h") {
        " (libbpf's headers are missing: install libbpf-dev)"
    } else {
        ""
    };
    Err(format!(
        "{clang} cannot compile the eBPF programs{hint}:\n{stderr}"
    ))
}

/// The tool named in the environment, or else its plain name and its versioned ones, newest first.
fn list_candidates(variable: &str, name: &str) -> Vec<String> {
    if let Ok(chosen) = env::var(variable) {
        return vec![chosen];
    }
    let versioned = (14..=24).rev().map(|v| format!("{name}-{v}"));
    std::iter::once(name.to_owned()).chain(versioned).collect()
}

fn find_working(candidates: &[String]) -> Option<String> {
    candidates
        .iter()
        .find(|c| {
            Command::new(c)
                .arg("--version")
                .output()
                .is_ok_and(|o| o.status.success())
        })
        .cloned()
}
