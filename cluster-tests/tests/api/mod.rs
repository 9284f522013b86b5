//! The host's API as a whole: its document, the rights of its callers, and random requests.

mod certificates;
mod conformance;
mod document;
mod events;
mod monitoring;
mod operators;
mod prometheus;
mod unknown_names;
mod webhooks;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use rustix::thread::UnshareFlags;
use tidepool_cluster_tests::{TestHost, issue_certificate, run_command};

/// The address of the daemon of [`with_listening_host`].
const ADDR: &str = "127.0.0.1:7440";

fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

/// Runs a test beside a daemon that listens on [`ADDR`]. Both are in a network that has only
/// loopback. The test gets a scratch directory too.
fn with_listening_host(test: impl FnOnce(&TestHost, &Path) + Send) {
    let isolated = || {
        // SAFETY: only this thread's network changes, not its table of descriptors.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) }.expect("a network");
        run_command("ip", &["link", "set", "lo", "up"]);
        let scratch = tempfile::tempdir().unwrap();
        let options = ["--listen", ADDR, "--host-name", "first"].map(OsString::from);
        test(&TestHost::with_options(options), scratch.path());
    };
    std::thread::scope(|scope| scope.spawn(isolated).join()).expect("the test passes");
}

/// Issues a certificate of the host's cluster into `scratch/ROLE`.
fn issue(host: &TestHost, role: &str, scratch: &Path) -> PathBuf {
    issue_certificate(&host.state().join("store"), role, &scratch.join(role))
}
