//! IPv4 forwarding of the host, which the networks of sandboxes need.
//!
//! The first such sandbox switches it on, and the last one restores the former settings. All host
//! daemons of a machine share the sandboxes' claims and these former settings.
//!
//! `upkeep` is the only caller. A claim is the file by which `nat` reserves a sandbox's addresses.

use crate::error::{Context, Result};
use crate::files::write_atomically;
use crate::resources::claims;
use rustix::fs::{FlockOperation, Mode, OFlags};
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

/// The kernel's settings for IPv4.
const SETTINGS: &str = "/proc/sys/net/ipv4";
/// Forwards between all interfaces. A change of it also changes the settings of each interface.
const FORWARDING: &str = "ip_forward";
/// The file beside the claims with the former settings: `name value` lines.
const FORMER_SETTINGS: &str = "former-settings";

/// Switches forwarding on. The sandbox must have its claim, which keeps others from undoing this.
pub(super) fn enable(claims_dir: &Path) -> Result<()> {
    let _lock = lock(claims_dir)?;
    let switch = Path::new(SETTINGS).join(FORWARDING);
    let cannot_enable = || "cannot switch on IPv4 forwarding of the host".into();
    if fs::read_to_string(&switch).context(cannot_enable)?.trim() != "0"
        || !claims::is_any_claimed(claims_dir)?
    {
        return Ok(());
    }
    tracing::warn!("switching on IPv4 forwarding of the host for the networks of sandboxes");
    let former = read_settings().context(cannot_enable)?;
    write_atomically(&claims_dir.join(FORMER_SETTINGS), former.as_bytes())?;
    fs::write(&switch, "1").context(cannot_enable)
}

/// Restores the former settings, if they were changed and no sandbox has a claim.
pub(super) fn disable_if_unused(claims_dir: &Path) -> Result<()> {
    let _lock = lock(claims_dir)?;
    let file = claims_dir.join(FORMER_SETTINGS);
    if !file.exists() || claims::is_any_claimed(claims_dir)? {
        return Ok(());
    }
    tracing::info!("no sandbox has a network, restoring the host's settings for IPv4 forwarding");
    let cannot_restore = || format!("cannot restore the host's settings in {}", file.display());
    for line in fs::read_to_string(&file).context(cannot_restore)?.lines() {
        let (name, value) = line.split_once(' ').unwrap_or((line, ""));
        match fs::write(Path::new(SETTINGS).join(name), value) {
            // Its interface is gone.
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            written => written.context(cannot_restore)?,
        }
    }
    fs::remove_file(&file).context(cannot_restore)
}

/// Reads all settings that forwarding changes, in the order in which they can be restored.
fn read_settings() -> io::Result<String> {
    let mut names = vec![FORWARDING.to_owned(), "conf/all/accept_redirects".into()];
    for entry in fs::read_dir(Path::new(SETTINGS).join("conf"))? {
        let interface = entry?.file_name();
        names.push(format!("conf/{}/forwarding", interface.display()));
    }
    let mut settings = String::new();
    for name in names {
        let value = fs::read_to_string(Path::new(SETTINGS).join(&name))?;
        settings.push_str(&format!("{name} {}\n", value.trim()));
    }
    Ok(settings)
}

/// Locks the claims' directory against other changes of the settings, until the result is dropped.
fn lock(claims_dir: &Path) -> Result<OwnedFd> {
    let cannot_lock = || format!("cannot lock {}", claims_dir.display());
    fs::create_dir_all(claims_dir).context(cannot_lock)?;
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let dir = rustix::fs::open(claims_dir, flags, Mode::empty()).context(cannot_lock)?;
    rustix::fs::flock(&dir, FlockOperation::LockExclusive).context(cannot_lock)?;
    Ok(dir)
}
