//! Claims with several members, which are frozen, killed and destroyed together.
//!
//! The sandbox that made a claim is its first member. Each further member has a record, ids and a
//! cgroup of its own. The cgroups are siblings: a dump thaws one member for a moment, which a
//! frozen parent would prevent.

use super::Resources;
use crate::config::SandboxName;
use crate::error::{Context, Result};
use crate::files::write_unsynced;
use std::path::PathBuf;
use std::{fs, io};

impl SandboxName {
    /// Returns the name that a member of this claim has.
    pub fn name_member(&self, member: &str) -> Result<Self> {
        Self::new(&format!("{self}.{member}"))
    }
}

impl Resources {
    /// Adds a member to an existing claim, and returns the name under which to create the member.
    pub fn add_member(&self, claim: &SandboxName, member: &str) -> Result<SandboxName> {
        let name = claim.name_member(member)?;
        self.records.get(claim)?;
        let dir = self.locate_members(claim);
        fs::create_dir_all(&dir).context(|| format!("cannot create {}", dir.display()))?;
        write_unsynced(&dir.join(name.as_str()), &[])?;
        Ok(name)
    }

    /// Lists the members that were created on a claim, even partly, and last the claim itself.
    pub fn list_members(&self, claim: &SandboxName) -> Result<Vec<SandboxName>> {
        let (dir, mut members) = (self.locate_members(claim), Vec::new());
        let cannot_read = || format!("cannot read {}", dir.display());
        let entries = match fs::read_dir(&dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(vec![claim.clone()]),
            entries => entries.context(cannot_read)?,
        };
        for entry in entries {
            let name = entry.context(cannot_read)?.file_name();
            let name = SandboxName::new(&name.to_string_lossy()).ok();
            members.extend(name.filter(|name| self.records.dir(name).exists()));
        }
        members.push(claim.clone());
        Ok(members)
    }

    /// Lists the names of all claims: those of all sandboxes, without the added members.
    pub fn list_claims(&self) -> Result<Vec<SandboxName>> {
        let is_member = |name: &SandboxName| {
            let text = name.as_str();
            let claims = text.match_indices('.');
            let mut claims = claims.filter_map(|(at, _)| SandboxName::new(&text[..at]).ok());
            claims.any(|claim| self.locate_members(&claim).join(text).exists())
        };
        let mut names = self.names()?;
        names.retain(|name| !is_member(name));
        Ok(names)
    }

    /// Returns the directory that has an empty file for each added member.
    fn locate_members(&self, claim: &SandboxName) -> PathBuf {
        self.records.dir(claim).join("members")
    }
}
