//! The quick end of a test: its running daemons remove their sandboxes. If that fails, a dropped
//! [`TestHost`] or [`crate::Fleet`] starts new daemons, which recover from any state.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::{TestHost, program};

/// A test may leave a daemon stopped or stuck.
const PATIENCE: &str = "10s";

/// Removes all sandboxes of hosts that share a store, and stops their daemons. Returns whether
/// that has left nothing behind.
pub(crate) fn try_quick_cleanup(hosts: &mut [TestHost]) -> bool {
    if std::thread::panicking() || remove_sandboxes(hosts).is_none() {
        return false;
    }
    hosts.iter_mut().for_each(TestHost::stop);
    !hosts.iter().any(has_remains)
}

fn remove_sandboxes(hosts: &[TestHost]) -> Option<()> {
    let is_usable = |host: &TestHost| host.daemon_release.is_none() && host.is_listening();
    if !hosts.iter().all(is_usable) {
        return None;
    }
    hosts.iter().try_for_each(remove_sandboxes_through)
}

fn remove_sandboxes_through(host: &TestHost) -> Option<()> {
    remove_listed(host, "sandbox", "id", &["--forget"])
}

/// Removes the sandboxes, the volumes, and all images but `small`.
pub(crate) fn remove_all_but_the_image(host: &TestHost) -> Option<()> {
    remove_sandboxes_through(host)?;
    remove_listed(host, "volume", "name", &[])?;
    remove_listed(host, "image", "name", &[])
}

fn remove_listed(host: &TestHost, noun: &str, field: &str, options: &[&str]) -> Option<()> {
    let list: Value = serde_json::from_slice(&ask(host, &[noun, "list"])?).ok()?;
    for item in list.as_array()? {
        let name = item[field].as_str()?;
        if (noun, name) != ("image", "small") {
            ask(host, &[&[noun, "rm", name], options].concat())?;
        }
    }
    Some(())
}

/// Runs the command line. Returns its output if it has succeeded in time.
fn ask(host: &TestHost, words: &[&str]) -> Option<Vec<u8>> {
    let mut command = Command::new("timeout");
    command.arg(PATIENCE).arg(program("tidepool"));
    command.args(host.command(words).get_args());
    let output = command.env_remove("TIDEPOOL_HOSTS").output().ok()?;
    output.status.success().then_some(output.stdout)
}

fn has_remains(host: &TestHost) -> bool {
    let has_entries = |dir: PathBuf| fs::read_dir(dir).is_ok_and(|mut all| all.next().is_some());
    let mounts = fs::read("/proc/self/mountinfo").expect("mountinfo");
    String::from_utf8_lossy(&mounts).contains(&format!("{}/", host.state().display()))
        || has_entries(host.state().join("run/sandboxes"))
        || has_entries(host.dump_dir())
}
