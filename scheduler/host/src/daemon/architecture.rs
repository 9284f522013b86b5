//! Keeps the daemon from starting on a CPU for which it compiles, but to which it is not ported.

use crate::error::{HostError, Result};

pub fn check_architecture(architecture: &str) -> Result<()> {
    if architecture == "x86_64" {
        return Ok(());
    }
    Err(HostError::failed(format!(
        "sandboxes need an x86-64 host, and this machine is {architecture}: restored processes \
         would lose their file locks, sockets and blocked system calls here. Run the daemon on \
         x86-64, and use `tidepool` on this machine as its client"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_x86_64_is_accepted() {
        assert!(check_architecture("x86_64").is_ok());
        let refusal = check_architecture("aarch64").unwrap_err();
        assert!(refusal.message.contains("this machine is aarch64"));
    }
}
