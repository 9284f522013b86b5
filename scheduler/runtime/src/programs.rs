//! The programs that a host needs besides init: the OCI runtime and CRIU.
//!
//! `Containers::new` installs the CRIU plugin, and checks the versions of the others.

use crate::CRIU_PLUGIN;
use crate::command::run_ok;
use crate::error::{Context, Result, SandboxError};
use crate::files::{write_atomically, write_program};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::process::Command;

/// CRIU's cache of what the running kernel can do.
const KERNEL_FEATURES: &str = "/run/criu.kdat";

/// Tells the CRIU plugin the host's id of root inside. See `criu-plugin.rs`.
pub(crate) const ROOT_ID_VARIABLE: &str = "TIDEPOOL_ROOT_ID";
/// Names the directory of CRIU's plugins.
pub(crate) const PLUGIN_DIR_VARIABLE: &str = "CRIU_LIBS_DIR";
pub(crate) const CRIU_PLUGIN_NAME: &str = "tidepool.so";

/// Returns the directory of this version's CRIU plugin.
pub(crate) fn criu_plugin_dir(state_dir: &Path) -> PathBuf {
    let digest = blake3::hash(CRIU_PLUGIN).to_hex();
    state_dir.join("criu-plugin").join(digest.as_str())
}

/// Installs this version's CRIU plugin.
pub(crate) fn install_criu_plugin(state_dir: &Path) -> Result<()> {
    install(
        &criu_plugin_dir(state_dir).join(CRIU_PLUGIN_NAME),
        CRIU_PLUGIN,
    )
}

pub(crate) fn install(path: &Path, program: &[u8]) -> Result<()> {
    if fs::read(path).is_ok_and(|b| b == program) {
        return Ok(());
    }
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).context(|| format!("cannot create {}", dir.display()))?;
    }
    write_program(path, program, 0o555)
}

/// Returns the version of the OCI runtime.
pub(crate) async fn find_runc(program: &Path) -> Result<String> {
    let version = read_version(program).await;
    version.map_err(|reason| SandboxError::MissingRuntime {
        path: program.to_owned(),
        reason,
    })
}

/// Returns the version of CRIU, or the reason why it cannot be used.
pub(crate) async fn find_criu(program: &Path) -> std::result::Result<String, String> {
    let version = read_version(program).await?;
    if is_supported_criu(&version) {
        Ok(version)
    } else {
        Err(format!(
            "version {version} is too old: install 4.2.1 or newer, \
             which can dump containers with TCP sockets"
        ))
    }
}

/// Has CRIU remember the features of the running kernel.
///
/// CRIU keeps them in `/run/criu.kdat` only if `/run` is a tmpfs. Elsewhere every dump and restore
/// would test the kernel again, for 35 to 170 ms. So this runs one test on a private tmpfs and
/// copies the result.
pub(crate) async fn cache_kernel_features(criu: &Path, state_dir: &Path) {
    if is_younger_than_boot(Path::new(KERNEL_FEATURES)) {
        return;
    }
    let copy = state_dir.join("criu.kdat");
    let script = "mount -t tmpfs tidepool /run && { \"$0\" check; cp /run/criu.kdat \"$1\"; }";
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "--propagation", "private", "sh", "-c", script])
        .args([criu, &copy]);
    let made = run_ok("criu check", &mut command, Duration::from_secs(60)).await;
    let installed = made.and_then(|_| {
        let features = fs::read(&copy).context(|| format!("cannot read {}", copy.display()))?;
        // CRIU ignores the cache while this temporary file exists.
        let _ = fs::remove_file(format!("{KERNEL_FEATURES}.tmp"));
        write_atomically(Path::new(KERNEL_FEATURES), &features)
    });
    if let Err(e) = installed {
        tracing::info!(
            error = %e,
            "cannot cache the kernel's features for CRIU, dumps take longer"
        );
    }
}

fn is_younger_than_boot(path: &Path) -> bool {
    let Ok(changed) = fs::metadata(path).and_then(|m| m.modified()) else {
        return false;
    };
    let uptime = rustix::time::clock_gettime(rustix::time::ClockId::Boottime).tv_sec;
    let age = changed.elapsed().unwrap_or_default();
    age.as_secs() < u64::try_from(uptime).unwrap_or_default()
}

/// Returns the first version number that a program prints.
async fn read_version(program: &Path) -> std::result::Result<String, String> {
    let mut command = Command::new(program);
    command.arg("--version");
    let what = format!("{} --version", program.display());
    let out = run_ok(&what, &mut command, Duration::from_secs(20)).await;
    let out = out.map_err(|e| e.to_string())?;
    let text = String::from_utf8_lossy(&out).into_owned();
    let number = text
        .split_whitespace()
        .find(|w| w.starts_with(|c: char| c.is_ascii_digit()));
    number
        .map(str::to_owned)
        .ok_or_else(|| format!("{what} printed no version: {}", text.trim()))
}

fn is_supported_criu(version: &str) -> bool {
    parse_version(version) >= [4, 2, 1]
}

/// Returns whether a version of runc has the fixes of CVE-2025-31133, CVE-2025-52565 and
/// CVE-2025-52881. Without them, a sandbox can write to files of the host's `/proc`.
pub(crate) fn is_safe_runc(version: &str) -> bool {
    match parse_version(version) {
        [1, 2, patch] => patch >= 8,
        [1, 3, patch] => patch >= 3,
        [1, 4, 0] => !version.contains("rc.1") && !version.contains("rc.2"),
        other => other > [1, 4, 0],
    }
}

/// Parses the first three numbers of a version. Missing ones are 0.
fn parse_version(version: &str) -> [u32; 3] {
    let number = |s: Option<&str>| s.and_then(|s| s.parse::<u32>().ok()).unwrap_or(0);
    let mut parts = version.split(|c: char| !c.is_ascii_digit());
    [(); 3].map(|()| number(parts.next()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn criu_older_than_4_2_1_is_not_supported() {
        for good in ["4.2.1", "4.3", "5", "10.0"] {
            assert!(is_supported_criu(good), "{good}");
        }
        for bad in ["4.2", "3.17.1", "4.1.9", "", "x"] {
            assert!(!is_supported_criu(bad), "{bad}");
        }
    }

    #[test]
    fn runc_without_the_fixes_of_its_series_is_not_safe() {
        for good in [
            "1.2.8",
            "1.2.10",
            "1.3.3",
            "1.3.6+ds1",
            "1.4.0-rc.3",
            "1.4.0",
            "1.4.1",
            "1.5",
            "2.0.0",
        ] {
            assert!(is_safe_runc(good), "{good}");
        }
        for bad in [
            "1.1.5+ds1",
            "1.1.15",
            "1.2.7",
            "1.3.0",
            "1.3.2",
            "1.4.0-rc.1",
            "1.4.0~rc.2+ds1",
            "",
            "x",
        ] {
            assert!(!is_safe_runc(bad), "{bad}");
        }
    }
}
