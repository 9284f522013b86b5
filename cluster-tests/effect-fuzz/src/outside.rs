//! Changes to a sandbox's upper by the host, which `run.rs` requests after some turns. A separate
//! process makes them, because the inspector ignores writes of its own process.
//!
//! An overlay tolerates only some changes: to existing files of the upper, and new files under
//! names that the sandbox does not use.

use std::fs::{self, OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, bail, ensure};

/// The first argument that makes this program such a process.
pub const FLAG: &str = "--tp-outside";

/// Makes a change in a new process. Returns whether it succeeded.
pub(crate) fn change_upper(upper: &Path, line: &str) -> Result<bool> {
    let status = Command::new(std::env::current_exe()?)
        .args([FLAG.as_ref(), upper.as_os_str()])
        .arg(line)
        .status()
        .context("cannot start the process that changes the upper")?;
    ensure!(matches!(status.code(), Some(0 | 1)), "{line}: {status}");
    Ok(status.success())
}

/// The entry point of the new process: applies a line `OPERATION NUMBER PATH`.
pub fn run(upper: &Path, line: &str) -> ExitCode {
    match apply(upper, line) {
        Ok(()) => ExitCode::SUCCESS,
        // Usually the file does not exist.
        Err(_) => ExitCode::FAILURE,
    }
}

fn apply(upper: &Path, line: &str) -> Result<()> {
    let words: Vec<&str> = line.splitn(3, ' ').collect();
    let [what, number, name] = words[..] else {
        bail!("no such line")
    };
    let path = upper.join(name);
    let number: u32 = number.parse()?;
    if what == "make" {
        // The directory must exist in the upper.
        fs::symlink_metadata(path.parent().context("a parent")?)?;
        return Ok(fs::write(&path, number.to_string())?);
    }
    ensure!(fs::symlink_metadata(&path)?.is_file(), "not a file");
    match what {
        "append" => {
            let mut file = OpenOptions::new().append(true).open(&path)?;
            Ok(file.write_all(&vec![b'h'; number as usize])?)
        }
        "mode" => Ok(fs::set_permissions(
            &path,
            Permissions::from_mode(0o600 | number & 0o77),
        )?),
        "mark" => Ok(rustix::fs::setxattr(
            &path,
            "user.outside",
            &number.to_ne_bytes(),
            rustix::fs::XattrFlags::empty(),
        )?),
        _ => bail!("no such operation"),
    }
}
