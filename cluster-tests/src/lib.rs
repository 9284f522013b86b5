//! The harness of the end-to-end tests in `tests/`, and of the benches and fuzzers beside them. It
//! runs real processes: daemon, store nodes and command line.
//!
//! - [`agents`]: real agents with a scripted model
//! - [`api`]: requests to a daemon without the command line
//! - [`clients`]: a cluster for tests in other languages
//! - [`load`]: writers and readers on a store, which check every acknowledged turn
//! - [`host`]: a host daemon with its own state; [`cluster`]: store nodes on a network of their own
//! - [`fleet`]: several hosts that form a cluster; [`network`]: the network of either
//! - [`pool`]: hosts and clusters that tests share
//! - [`store`]: a single store process; [`release`]: the programs of a released version
//! - [`registry`], [`s3`]: an image registry and a bucket, both with faults
//! - [`cloud`]: the metadata service that gives a spot host its notice
//! - [`counter`]: a server whose memory tests follow
//! - [`kernel`]: the probe sets and shortcuts that the running kernel allows
//! - [`plain_runc`]: a container without Tidepool, as the reference of comparisons
//! - [`output`], [`random`]: results of commands, and random choices from a printed seed
//! - [`figures`]: quantiles and reports of the benches
//! - [`signals`]: a clean shutdown of long runs on a signal
//! - `prepared`, `cleanup`: a quick start and a quick end of hosts
//!
//! All helpers panic on failure, unless they return a `Result`. Dropping a [`TestHost`] or a
//! [`cluster::TestCluster`] removes all it created, also after a failed test. Dropping a
//! [`StoreProcess`] kills it and leaves its data to the caller.

pub mod agents;
pub mod api;
pub mod clients;
pub mod cloud;
pub mod cluster;
pub mod counter;
pub mod figures;
pub mod fleet;
pub mod host;
pub mod kernel;
pub mod load;
pub mod network;
pub mod output;
pub mod plain_runc;
pub mod pool;
pub mod random;
pub mod records;
pub mod registry;
pub mod release;
pub mod s3;
pub mod signals;
pub mod store;

mod cleanup;
mod prepared;

pub use fleet::Fleet;
pub use host::{EXHAUST_MEMORY, TestHost};
pub use output::CommandOutput;
pub use plain_runc::PlainContainer;
pub use pool::SharedHost;
pub use store::{StoreProcess, issue_certificate};
pub use tidepool_testing::wait_until;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// Finds a program of this workspace in the target directory of the running test.
pub fn program(name: &str) -> PathBuf {
    let me = std::env::current_exe().expect("the path of the running program");
    // Programs lie in target/debug, tests in target/debug/build/PACKAGE/HASH/out.
    let mut paths = me.ancestors().skip(1).take(5).map(|dir| dir.join(name));
    paths.find(|path| path.is_file()).unwrap_or_else(|| {
        panic!(
            "{name} is not beside {}: run `cargo build --workspace` first",
            me.display()
        )
    })
}

/// Returns the small root file system: `TIDEPOOL_TEST_ROOTFS`, which `ops/test` sets, or else the
/// one that `ops/rootfs` builds.
pub fn rootfs() -> &'static Path {
    static ROOT: OnceLock<PathBuf> = OnceLock::new();
    ROOT.get_or_init(|| {
        if let Some(path) = std::env::var_os("TIDEPOOL_TEST_ROOTFS") {
            return path.into();
        }
        build_rootfs("lean")
    })
}

/// Returns a root file system of `ops/rootfs`, which builds it unless the cache has it.
pub fn build_rootfs(name: &str) -> PathBuf {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/rootfs");
    let out = Command::new(script)
        .arg(name)
        .stderr(Stdio::inherit())
        .output()
        .expect("ops/rootfs runs");
    assert!(out.status.success(), "ops/rootfs {name} failed");
    PathBuf::from(String::from_utf8(out.stdout).expect("a path").trim())
}

/// Returns whether tests take their long form, as in `ops/test --long`.
pub fn is_long_run() -> bool {
    std::env::var_os("TIDEPOOL_LONG").is_some()
}

/// Runs a command that must succeed, and returns its stdout.
pub fn run_command<S: AsRef<OsStr>>(program: impl AsRef<OsStr>, args: &[S]) -> String {
    let program = program.as_ref();
    let out = Command::new(program)
        .args(args)
        .output()
        .unwrap_or_else(|e| panic!("{}: {e}", program.display()));
    let args: Vec<_> = args.iter().map(|a| a.as_ref().to_owned()).collect();
    assert!(out.status.success(), "{program:?} {args:?}: {out:?}");
    String::from_utf8_lossy(&out.stdout).into_owned()
}

/// Sends a signal, given as an option of `kill` such as `-STOP`.
pub fn send_signal(signal: &str, pid: u32) {
    run_command("kill", &[signal, &pid.to_string()]);
}

/// Creates an ext4 of `mib` MiB in the file `image` and mounts it on the directory `target`.
fn mount_disk(image: &Path, mib: u64, target: &Path) {
    std::fs::File::create(image)
        .and_then(|f| f.set_len(mib << 20))
        .expect("a disk image");
    let mkfs: [&OsStr; 3] = ["-q".as_ref(), "-F".as_ref(), image.as_os_str()];
    run_command("mkfs.ext4", &mkfs);
    std::fs::create_dir_all(target).expect("a mount point");
    let options: [&OsStr; 2] = ["-o".as_ref(), "loop".as_ref()];
    run_command(
        "mount",
        &[&options[..], &[image.as_os_str(), target.as_os_str()]].concat(),
    );
}
