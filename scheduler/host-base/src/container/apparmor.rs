//! Keeps the machine's AppArmor profiles out of sandboxes. `main.rs` calls this before any thread.
//!
//! Profiles attach by path, also in containers, but only within their own policy namespace. So the
//! daemon enters an empty namespace, which runc, CRIU and all sandboxes inherit. There CRIU sees no
//! label, and a dump without labels also fits a host without AppArmor.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use tidepool_proto::api::files::FILE_TOOL;

const ENABLED: &str = "/sys/module/apparmor/parameters/enabled";
const NAMESPACES: &str = "/sys/kernel/security/apparmor/policy/namespaces";
const NAMESPACE: &str = "tidepool";
/// A process's label, below its directory in `/proc`.
const LABEL: &str = "attr/apparmor/current";

/// Enters the namespace, or warns. Does nothing on a machine without AppArmor.
pub fn leave_profiles() {
    let is_enabled = fs::read(ENABLED).is_ok_and(|text| text.starts_with(b"Y"));
    if is_enabled && let Err(error) = enter_namespace() {
        tracing::warn!(
            %error,
            "this machine's AppArmor profiles also confine programs with the same paths in \
             sandboxes, and hosts without these profiles cannot restore such programs"
        );
    }
}

fn enter_namespace() -> io::Result<()> {
    let own = Path::new("/proc/thread-self").join(LABEL);
    let label = fs::read_to_string(&own)?;
    if label.trim() != "unconfined" {
        let text = format!("the daemon runs under the profile {}", label.trim());
        return Err(io::Error::other(text));
    }
    // From inside the namespace, CRIU could not read the labels of such a sandbox.
    if has_sandbox_outside()? {
        let text = "an earlier release has started sandboxes; stop them, and restart the daemon";
        return Err(io::Error::other(text));
    }
    match fs::create_dir(Path::new(NAMESPACES).join(NAMESPACE)) {
        Err(e) if e.kind() != ErrorKind::AlreadyExists => {
            return Err(io::Error::new(e.kind(), format!("{NAMESPACES}: {e}")));
        }
        _ => {}
    }
    fs::write(own, format!("changeprofile :{NAMESPACE}:unconfined"))
}

fn has_sandbox_outside() -> io::Result<bool> {
    let inside = format!(":{NAMESPACE}:");
    Ok(fs::read_dir("/proc")?.flatten().any(|process| {
        let read = |name| fs::read(process.path().join(name));
        read("cmdline").is_ok_and(|line| line.starts_with(FILE_TOOL[0].as_bytes()))
            && read(LABEL).is_ok_and(|label| !label.starts_with(inside.as_bytes()))
    }))
}
