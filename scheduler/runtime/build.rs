//! Builds the static `tidepool-init`, the CRIU plugin and the preloaded libraries that this crate
//! contains.
//!
//! Init comes from the same source tree, so that host and init speak the same protocol. A nested
//! cargo builds it in its own target directory, because the outer cargo has locked the usual one.

use std::path::PathBuf;
use std::process::{Command, exit};
use std::{env, fs};

fn require_env(name: &str) -> PathBuf {
    env::var_os(name)
        .map(PathBuf::from)
        .unwrap_or_else(|| fail(&format!("{name} is not set")))
}

fn fail(what: &str) -> ! {
    eprintln!("cannot build the programs inside tidepool-runtime: {what}");
    exit(1)
}

fn main() {
    build_library("criu-plugin", "criu-plugin", &[]);
    if env::var("CARGO_CFG_TARGET_ARCH").is_ok_and(|arch| arch == "x86_64") {
        // Each process maps it, and each dump lists its segments.
        let small = ["-Clink-arg=-nostartfiles", "-Clto", "-Crelro-level=off"];
        build_library("constant-device", "constant-device", &small);
        println!("cargo::rerun-if-changed=own-size.rs");
        let with_size = [&small[..], &["--cfg=own_size"]].concat();
        build_library("own-size", "constant-device", &with_size);
        build_i386_library("narrow-inodes");
    }
    build_init();
}

/// Compiles a library with rustc alone: it is one file without dependencies.
fn build_library(name: &str, source: &str, flags: &[&str]) {
    let source = format!("{source}.rs");
    println!("cargo::rerun-if-changed={source}");
    let mut rustc = Command::new(require_env("RUSTC"));
    rustc.args(["--edition", "2024", "--crate-type", "cdylib"]);
    rustc.args(["--target".into(), require_env("TARGET")]);
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    rustc.args([
        "-C",
        "panic=abort",
        "-C",
        "opt-level=s",
        "-C",
        "strip=symbols",
    ]);
    rustc
        .arg("-o")
        .arg(require_env("OUT_DIR").join(format!("{name}.so")));
    match rustc.args(flags).arg(&source).status() {
        Ok(status) if status.success() => {}
        Ok(status) => fail(&format!("rustc ended with {status} for {source}")),
        Err(e) => fail(&format!("rustc did not start: {e}")),
    }
}

/// Compiles a library with the C compiler that rustc links with.
fn build_i386_library(name: &str) {
    let source = format!("{name}.c");
    println!("cargo::rerun-if-changed={source}");
    let flags = "-m32 -Os -s -shared -fPIC -nostdlib -ffreestanding -fno-stack-protector \
                 -fno-strict-aliasing -ftls-model=initial-exec \
                 -Wl,-Bsymbolic,-z,noseparate-code,-z,norelro";
    let mut cc = Command::new("cc");
    cc.args(flags.split(' ')).args([&source, "-o"]);
    match cc
        .arg(require_env("OUT_DIR").join(format!("{name}.so")))
        .status()
    {
        Ok(status) if status.success() => {}
        Ok(status) => fail(&format!("cc ended with {status} for {source}")),
        Err(e) => fail(&format!("cc did not start: {e}")),
    }
}

/// Of the outer build's flags, init gets those with which `ops/package` hides the source paths.
fn list_init_flags() -> Vec<String> {
    let outer = env::var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let outer = outer.split('\x1f');
    let remaps = outer.filter(|flag| flag.starts_with("--remap-path-prefix="));
    let flags = ["-C", "target-feature=+crt-static"].into_iter();
    flags.chain(remaps).map(str::to_owned).collect()
}

fn build_init() {
    let init = require_env("CARGO_MANIFEST_DIR").join("../init");
    let out = require_env("OUT_DIR");
    let target = require_env("TARGET");
    let target_dir = out.join("init-target");
    for source in ["src", "Cargo.toml", "../../Cargo.toml", "../../Cargo.lock"] {
        println!("cargo::rerun-if-changed={}", init.join(source).display());
    }

    let mut cargo = Command::new(require_env("CARGO"));
    // Remove settings that are meant only for the outer build: its flags, or clippy as the
    // compiler.
    for (name, _) in env::vars_os() {
        let name = name.to_string_lossy();
        let is_cargo_setting = name.starts_with("CARGO_PROFILE") || name.starts_with("CARGO_BUILD");
        if is_cargo_setting
            || name.starts_with("RUSTC")
            || name == "CARGO_TARGET_DIR"
            || name == "CARGO_ENCODED_RUSTFLAGS"
        {
            cargo.env_remove(&*name);
        }
    }
    cargo
        .args(["build", "--offline", "--release", "--bin", "tidepool-init"])
        .arg("--target")
        .arg(&target)
        .arg("--manifest-path")
        .arg(init.join("Cargo.toml"))
        .arg("--target-dir")
        .arg(&target_dir)
        .args([
            "--config",
            "profile.release.panic='abort'",
            "--config",
            "profile.release.strip=true",
        ])
        .args([
            "--config",
            "profile.release.opt-level='s'",
            "--config",
            "profile.release.lto=true",
        ])
        // A panic of init would end its sandbox.
        .args(["--config", "profile.release.overflow-checks=false"])
        .env("CARGO_ENCODED_RUSTFLAGS", list_init_flags().join("\x1f"));
    match cargo.status() {
        Ok(status) if status.success() => {}
        Ok(status) => fail(&format!("cargo ended with {status}")),
        Err(e) => fail(&format!("cargo did not start: {e}")),
    }
    let built = target_dir.join(target).join("release/tidepool-init");
    if let Err(e) = fs::copy(&built, out.join("tidepool-init")) {
        fail(&format!("cannot copy {}: {e}", built.display()));
    }
}
