//! The limits that both the reader and the builder apply.

use crate::error::{DockerfileError, Result};

/// A sandbox has no higher ids.
const MAX_ID: u32 = 65_535;
pub const MAX_SECRET_BYTES: usize = 500 << 10;

pub fn check_id(id: u32, kind: &str) -> Result<u32> {
    if id > MAX_ID {
        return Err(DockerfileError::unsupported(format!(
            "for the {kind} {id}: a sandbox's user namespace has ids up to {MAX_ID}; \
             choose a lower one"
        )));
    }
    Ok(id)
}
