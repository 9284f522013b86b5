//! The records that `Resources` keeps on disk, one for each sandbox of the host.
//!
//! A record is written before its sandbox's kernel objects are created, and removed last. So a
//! restarted daemon knows its sandboxes, and a clean-up after a crash finds everything.

use crate::config::{
    INIT_PORTS_OF_GROUP, Layers, Network, RuntimeConfig, SandboxName, SandboxSpec,
};
use crate::error::{Context, Result, SandboxError};
use crate::files::{read_json, write_atomically};
use crate::mount_table::remove_tree;
use crate::network::hub::locate_spoke;
use crate::resources::id_range::IdRange;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const MAX_RECORD_BYTES: u64 = 1024 * 1024;
/// The directory of `ip netns`, so that the usual tools see the namespaces of sandboxes.
const NETNS_DIR: &str = "/run/netns";
/// Holds the stages of all sandboxes. Unlike a daemon's directories, every user can reach it.
const STAGES_DIR: &str = "/run/tidepool-stages";

/// One sandbox: its layers and the names of its kernel objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) name: SandboxName,
    pub(crate) layers: Layers,
    pub(crate) netns: PathBuf,
    /// The directory with everything that its container mounts.
    #[serde(default = "name_absent_stage")]
    pub(crate) stage: PathBuf,
    #[serde(default = "IdRange::of_host")]
    pub(crate) ids: IdRange,
    pub(crate) cgroup: String,
    pub(crate) network: Network,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) filtered: bool,
    pub(crate) criu_timeout: Duration,
    /// A microVM has no layers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_vm: bool,
    /// The claim of a group has no layers either.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_group: bool,
    /// Its stage has the files that show it its own size.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) own_size: bool,
    /// Set for the container of a service. Its claim owns its network namespace and its route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) member: Option<Member>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) init_port: u16,
    /// The position of the service that owns its network namespace.
    pub(crate) network: usize,
}

/// Names a stage that never exists, for a sandbox of a release without stages.
fn name_absent_stage() -> PathBuf {
    Path::new(STAGES_DIR).join("none")
}

impl Record {
    /// Names the kernel objects of a new sandbox.
    ///
    /// The names contain a hash of the run directory, because several hosts on one machine may have
    /// sandboxes of the same name.
    pub(crate) fn new(
        config: &RuntimeConfig,
        name: &SandboxName,
        layers: &Layers,
        spec: &SandboxSpec,
        ids: IdRange,
    ) -> Self {
        let record = Self {
            layers: layers.clone(),
            ids,
            network: spec.network,
            filtered: spec.filtered,
            is_vm: !spec.isolation.is_container(),
            criu_timeout: spec.criu_timeout(),
            is_group: spec.group.is_some(),
            own_size: spec.own_size && spec.isolation.is_container() && spec.group.is_none(),
            ..Self::of_name(config, name)
        };
        let Some(setup) = &spec.member else {
            return record;
        };
        Self {
            netns: locate_spoke(&Self::of_name(config, &setup.claim).netns, setup.network),
            network: Network::None,
            filtered: false,
            member: Some(Member {
                init_port: INIT_PORTS_OF_GROUP.start + setup.position as u16,
                network: setup.network,
            }),
            ..record
        }
    }

    pub(crate) fn init_port(&self) -> u16 {
        self.member.map_or(tidepool_init::PORT, |own| own.init_port)
    }

    /// Makes the part of a record that follows from the sandbox's name.
    pub(crate) fn of_name(config: &RuntimeConfig, name: &SandboxName) -> Self {
        let mut hash = blake3::Hasher::new();
        hash.update(config.run_dir.as_os_str().as_encoded_bytes());
        let host_hash = hash.finalize().to_hex();
        hash.update(&[0]);
        hash.update(name.as_str().as_bytes());
        let sandbox_hash = hash.finalize().to_hex();
        // `nat` names a link `tpo` plus these 12 digits, and link names have at most 15 bytes.
        let id = format!("tp-{}", &sandbox_hash[..12]);
        Self {
            name: name.clone(),
            layers: Layers::default(),
            netns: Path::new(NETNS_DIR).join(&id),
            stage: Path::new(STAGES_DIR).join(&id),
            ids: IdRange::of_host(),
            cgroup: format!("{}/{name}-{}", config.cgroup_parent, &host_hash[..8]),
            network: Network::None,
            filtered: false,
            is_vm: false,
            is_group: false,
            own_size: false,
            member: None,
            criu_timeout: Duration::ZERO,
        }
    }
}

/// The run directory of a host, with one directory for each sandbox.
#[derive(Debug, Clone)]
pub(crate) struct Records {
    run_dir: PathBuf,
    /// A turn asks for its record a dozen times.
    parsed: Arc<Mutex<HashMap<SandboxName, (FileVersion, Record)>>>,
}

/// The inode of a file, and the seconds and nanoseconds of its last change.
type FileVersion = (u64, i64, i64);

impl Records {
    pub(crate) fn open(run_dir: &Path) -> Result<Self> {
        let this = Self {
            run_dir: run_dir.to_owned(),
            parsed: Arc::default(),
        };
        let dir = this.sandboxes();
        fs::create_dir_all(&dir).context(|| format!("cannot create {}", dir.display()))?;
        Ok(this)
    }

    fn sandboxes(&self) -> PathBuf {
        self.run_dir.join("sandboxes")
    }

    /// Returns the directory of one sandbox: its bundle, record and logs.
    pub(crate) fn dir(&self, name: &SandboxName) -> PathBuf {
        self.sandboxes().join(name.as_str())
    }

    /// Claims the name of a new sandbox and returns its directory.
    pub(crate) fn claim_name(&self, name: &SandboxName) -> Result<PathBuf> {
        let dir = self.dir(name);
        match fs::create_dir(&dir) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {
                Err(SandboxError::Exists(name.to_string()))
            }
            other => other.context(|| format!("cannot create {}", dir.display())),
        }?;
        Ok(dir)
    }

    /// Writes the record of a sandbox whose name is claimed.
    pub(crate) fn save(&self, record: &Record) -> Result<()> {
        let path = self.dir(&record.name).join("record.json");
        let json = serde_json::to_vec(record).context(|| "cannot encode a record".into())?;
        let written = write_atomically(&path, &json);
        self.parsed.lock().remove(&record.name);
        written
    }

    /// Reads the record of a sandbox. Fails with [`SandboxError::NotFound`] only if there is none.
    pub(crate) fn get(&self, name: &SandboxName) -> Result<Record> {
        let path = self.dir(name).join("record.json");
        let version = match fs::metadata(&path) {
            Ok(file) => (file.ino(), file.ctime(), file.ctime_nsec()),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                self.parsed.lock().remove(name);
                return Err(SandboxError::NotFound(name.to_string()));
            }
            Err(_) => return read_json(&path, MAX_RECORD_BYTES),
        };
        // The lock stays, so that a save or a removal meanwhile forgets this reading.
        let mut parsed = self.parsed.lock();
        if let Some((_, record)) = parsed.get(name).filter(|(known, _)| *known == version) {
            return Ok(record.clone());
        }
        let record: Record = read_json(&path, MAX_RECORD_BYTES)?;
        parsed.insert(name.clone(), (version, record.clone()));
        Ok(record)
    }

    /// Lists the names of all sandboxes.
    pub(crate) fn names(&self) -> Result<Vec<SandboxName>> {
        let dir = self.sandboxes();
        let mut names = Vec::new();
        for entry in fs::read_dir(&dir).context(|| format!("cannot read {}", dir.display()))? {
            let entry = entry.context(|| format!("cannot read {}", dir.display()))?;
            names.extend(
                entry
                    .file_name()
                    .to_str()
                    .and_then(|n| SandboxName::new(n).ok()),
            );
        }
        names.sort();
        Ok(names)
    }

    /// Removes the directory of a sandbox, its record included.
    pub(crate) fn remove(&self, name: &SandboxName) -> Result<()> {
        let removed = remove_tree(&self.dir(name));
        self.parsed.lock().remove(name);
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_read_back_and_its_name_is_claimed_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let records = Records::open(dir.path()).expect("opened");
        let config = RuntimeConfig::new(dir.path().into(), dir.path().into());
        let name = SandboxName::new("box").expect("a name");
        let layers = Layers {
            lower: vec!["/l".into()],
            contents: Vec::new(),
            upper: "/u".into(),
            work: "/w".into(),
            merged: "/m".into(),
        };
        let spec = SandboxSpec::default();
        assert!(matches!(records.get(&name), Err(SandboxError::NotFound(_))));
        let dir = records.claim_name(&name).expect("claimed");
        assert!(matches!(
            records.claim_name(&name),
            Err(SandboxError::Exists(_))
        ));
        let ids = IdRange::claim(&dir).expect("a range");
        let record = Record::new(&config, &name, &layers, &spec, ids);
        records.save(&record).expect("saved");
        assert_eq!(records.get(&name).expect("read"), record);
        assert_eq!(records.names().expect("read"), vec![name.clone()]);
        let elsewhere = RuntimeConfig::new("/elsewhere".into(), "/elsewhere".into());
        let other = Record::new(&elsewhere, &name, &layers, &spec, ids);
        assert!(other.netns != record.netns && other.cgroup != record.cgroup);
        IdRange::release(&dir);
        records.remove(&name).expect("removed");
        records.remove(&name).expect("removing nothing is fine");
        assert!(records.names().expect("read").is_empty());
    }
}
