//! Runs the programs that make, mount and grow an ext4 for `image_volume.rs`.

use std::process::Command;

use crate::error::{Context, HostError, Result};

/// Runs a program to its end. The error holds what it printed.
pub(crate) fn run_program(command: &mut Command) -> Result<()> {
    let name = format!("{command:?}");
    let out = command.output().context(format!("running {name}"))?;
    if out.status.success() {
        return Ok(());
    }
    Err(HostError::failed(format!(
        "{name}: {}: {}",
        out.status,
        String::from_utf8_lossy(&out.stderr).trim()
    )))
}
