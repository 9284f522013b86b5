//! The host's user and group ids that belong to one sandbox.
//!
//! Root inside a sandbox is the first id of its range: see `docs/design/45-user-namespaces.md`.
//!
//! `Resources` claims a range when it creates or restores a sandbox, and releases it in `destroy`.

use crate::error::{Result, SandboxError};
use crate::resources::claims;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::path::Path;

/// Holds a file for each used range.
const CLAIMS_DIR: &str = "/run/tidepool-ids";
/// The first id of all ranges. Neither distributions nor systemd give out ids from here on.
const FIRST_ID: u32 = 0x7000_0000;
/// The number of ranges up to the ids that systemd reserves for files of foreign OS images.
const RANGES: u32 = 4094;

/// A range of ids that no other sandbox of this machine uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IdRange {
    first: u32,
}

impl IdRange {
    /// The ids that exist inside a sandbox, from 0 on.
    pub(crate) const SIZE: u32 = 1 << 16;

    /// Returns the ids of a sandbox without a user namespace: those of the host.
    pub(crate) fn of_host() -> Self {
        Self { first: 0 }
    }

    /// Claims a range for the sandbox with this directory.
    pub(crate) fn claim(owner: &Path) -> Result<Self> {
        match claims::claim(Path::new(CLAIMS_DIR), owner, RANGES)? {
            Some(number) => Ok(Self {
                first: FIRST_ID + number * Self::SIZE,
            }),
            None => Err(SandboxError::Exhausted(format!(
                "all {RANGES} id ranges of this machine are in use: stop a sandbox first"
            ))),
        }
    }

    /// Releases the range of the sandbox with this directory. Its processes must have ended.
    pub(crate) fn release(owner: &Path) {
        claims::release(Path::new(CLAIMS_DIR), owner, RANGES);
    }

    /// Returns the host's id of root inside.
    pub(crate) fn root_id(self) -> u32 {
        self.first
    }

    /// Returns all ids of the range.
    pub(crate) fn ids(self) -> Range<u32> {
        self.first..self.first + Self::SIZE
    }

    /// Returns the line for `uid_map` and `gid_map` of a user namespace.
    pub(crate) fn map_line(self) -> String {
        format!("0 {} {}\n", self.first, Self::SIZE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_end_before_the_ids_of_foreign_trees() {
        let last = FIRST_ID + (RANGES - 1) * IdRange::SIZE;
        assert_eq!(last + IdRange::SIZE, 0x7FFE_0000);
    }
}
