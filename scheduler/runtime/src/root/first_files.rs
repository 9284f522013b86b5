//! The files that a sandbox gets before a fresh init starts. `Containers` writes them
//! for a container, and the agent of a microVM inside.

use super::device_number::install_library;
use super::new_files::append_inside;
use super::overlay::{remove_from_etc, write_network_files};
use crate::config::{Network, SandboxSpec};
use crate::error::{Context, Result};
use crate::network::resolv_conf;
use serde::{Deserialize, Serialize};
use std::path::Path;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct FirstFiles {
    pub hostname: String,
    /// Empty without a network.
    resolv_conf: String,
    /// Further lines of `/etc/hosts`.
    #[serde(default)]
    extra_hosts: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    own_size: bool,
}

impl FirstFiles {
    pub fn new(hostname: &str, spec: &SandboxSpec) -> Self {
        let describe = |(name, address)| format!("\n{address}\t{name}");
        Self {
            hostname: hostname.to_owned(),
            extra_hosts: spec.extra_hosts.iter().map(describe).collect(),
            own_size: spec.own_size,
            resolv_conf: match spec.network {
                Network::None => String::new(),
                Network::Nat | Network::PrivateNat => resolv_conf::build_for_sandbox(),
            },
        }
    }

    /// `is_new`: the sandbox has only the files of its image so far.
    pub fn write(&self, root: &Path, is_new: bool) -> Result<()> {
        self.write_network_files(root, is_new)?;
        if is_new && !self.extra_hosts.is_empty() {
            append_inside(root, "etc/hosts", &format!("{}\n", self.extra_hosts))
                .context(|| "cannot write /etc/hosts in the sandbox".into())?;
        }
        if is_new {
            install_library(root, self.own_size).context(|| "cannot write /etc/tidepool".into())?;
        }
        Ok(())
    }

    /// Replaces the host name and the hosts file of the image, as container engines do.
    pub fn replace_names(&self, root: &Path, hosts: &str) -> Result<()> {
        for (name, text) in [
            ("hostname", &*format!("{}\n", self.hostname)),
            ("hosts", hosts),
        ] {
            remove_from_etc(root, name)?;
            append_inside(root, &format!("etc/{name}"), text)
                .context(|| format!("cannot write /etc/{name} in the sandbox"))?;
        }
        Ok(())
    }

    pub(crate) fn write_network_files(&self, root: &Path, is_new: bool) -> Result<()> {
        if is_new && !self.resolv_conf.is_empty() {
            remove_from_etc(root, "resolv.conf")?;
        }
        write_network_files(root, &self.hostname, &self.resolv_conf)
    }
}
