//! The flags of `init files`, which precede the operation. Older builds refuse them as an unknown
//! operation, before they do anything.

use super::metadata::Metadata;
use crate::users::{Identity, expand_home, find_user};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

#[derive(Default)]
pub(super) struct Flags {
    /// `--for=USER`: the owner of written files and new directories. The tool runs as root then.
    pub(super) owner: Option<Identity>,
    /// `--offset=N`: the first byte to read.
    pub(super) offset: u64,
    /// `--metadata=JSON`: replaces the metadata of a written file.
    pub(super) metadata: Option<Metadata>,
}

impl Flags {
    pub(super) fn parse(flags: &[&str]) -> io::Result<Self> {
        let mut parsed = Self::default();
        for flag in flags {
            match flag.split_once('=') {
                Some(("--for", user)) => {
                    parsed.owner = Some(find_user(user).map_err(io::Error::other)?);
                }
                Some(("--offset", n)) => parsed.offset = n.parse().map_err(io::Error::other)?,
                Some(("--metadata", json)) => parsed.metadata = Some(serde_json::from_str(json)?),
                _ => return Err(io::Error::other(format!("there is no flag {flag}"))),
            }
        }
        Ok(parsed)
    }

    /// Makes a path absolute. `~` is `HOME`, or the owner's home if `HOME` is empty.
    pub(super) fn resolve_path(&self, path: &str) -> io::Result<PathBuf> {
        let home = match (std::env::var("HOME").unwrap_or_default(), &self.owner) {
            (home, Some(owner)) if home.is_empty() => owner.home.clone(),
            (home, _) => home,
        };
        std::path::absolute(OsString::from_vec(expand_home(path.as_bytes(), &home)))
    }
}
