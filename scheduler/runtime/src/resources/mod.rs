//! The parts of the host that every sandbox holds, whichever way it runs: a record, ids, a cgroup
//! and a network. `Containers` and `Vms` claim them from [`Resources`].

pub(crate) mod blocked_threads;
pub(crate) mod cgroup;
pub(crate) mod cgroup_move;
pub(crate) mod claims;
mod cpu_counter;
pub(crate) mod cpu_waits;
pub(crate) mod destroy;
pub(crate) mod helper_cgroup;
pub(crate) mod id_range;
mod inside;
mod limits;
mod members;
pub(crate) mod processors;
pub(crate) mod record;

use self::cgroup::{Cgroups, Usage};
use self::id_range::IdRange;
use self::record::{Record, Records};
use crate::config::{Layers, Network, RuntimeConfig, SandboxName, SandboxSpec};
use crate::error::{Result, SandboxError, blocking};
use crate::inits::Inits;
use crate::network::firewall::NetworkProblem;
use crate::network::netns;
use crate::network::upkeep::Networks;
use crate::processes::{self, Process};
use crate::shortcuts::Shortcuts;
use std::sync::Arc;
use tokio::sync::{RwLock, broadcast};

/// The new sandboxes that are kept for a reader that has not looked yet.
const UNREAD_CLAIMS: usize = 256;

/// Owns the records, ids, cgroups and networks of all sandboxes of one host. Cheap to clone.
#[derive(Clone)]
pub struct Resources {
    pub(crate) config: RuntimeConfig,
    pub(crate) records: Records,
    pub(crate) cgroups: Cgroups,
    networks: Arc<Networks>,
    /// Read-locked while cgroups are created, so that nobody removes their parent.
    creating_cgroups: Arc<RwLock<()>>,
    /// Tells of each sandbox whose cgroup has been created.
    claimed: broadcast::Sender<SandboxName>,
    inits: Inits,
}

impl Resources {
    /// Prepares the host's directories, and takes over the networks of an earlier daemon.
    pub async fn open(config: RuntimeConfig) -> Result<Self> {
        config.validate()?;
        let records = Records::open(&config.run_dir)?;
        let state_dir = config.state_dir.clone();
        Ok(Self {
            inits: blocking(move || Inits::open(&state_dir)).await?,
            networks: Networks::start(&config, &records).await?,
            cgroups: Cgroups::find()?,
            creating_cgroups: Arc::default(),
            claimed: broadcast::Sender::new(UNREAD_CLAIMS),
            config,
            records,
        })
    }

    /// Returns the shortcuts of this host.
    pub fn shortcuts(&self) -> &Shortcuts {
        &self.config.shortcuts
    }

    /// Lists the reasons why this host's sandboxes with a network do not reach the outside.
    pub fn list_network_problems(&self) -> Vec<NetworkProblem> {
        self.networks.list_problems()
    }

    /// Returns the digest of the init program that new sandboxes get.
    ///
    /// Keep it with a checkpoint, and put it into [`SandboxSpec::init`] to restore.
    pub fn init_digest(&self) -> &str {
        self.inits.own_digest()
    }

    /// Returns the init programs of this host.
    pub fn inits(&self) -> &Inits {
        &self.inits
    }

    /// Lists the names of all sandboxes of this host, including damaged ones.
    pub fn names(&self) -> Result<Vec<SandboxName>> {
        self.records.names()
    }

    /// Reads the processor time and memory that a sandbox uses.
    pub fn read_usage(&self, name: &SandboxName) -> Result<Usage> {
        Ok(self.cgroups.read_usage(&self.records.get(name)?.cgroup))
    }

    /// Lists the processes of a sandbox.
    pub async fn processes(&self, name: &SandboxName) -> Result<Vec<Process>> {
        let (this, name) = (self.clone(), name.clone());
        blocking(move || {
            let record = this.load_running(&name)?;
            let pids = this.cgroups.list_processes(&record.cgroup)?;
            Ok(pids
                .into_iter()
                .filter_map(processes::read_process)
                .collect())
        })
        .await
    }

    /// Removes the parent cgroup of all sandboxes if none of them is left.
    pub fn close(&self) {
        self.cgroups.remove_if_empty(&self.config.cgroup_parent);
    }

    /// Counts the processes of a claim that this host's kernel killed for lack of memory.
    pub fn count_oom_kills(&self, claim: &SandboxName) -> Result<u64> {
        let count = |name| {
            Ok(self
                .cgroups
                .count_oom_kills(&self.records.get(name)?.cgroup))
        };
        self.list_members(claim)?.iter().map(count).sum()
    }

    /// Counts how often the members of a claim have reached their own memory limits. A kill while
    /// this number stays the same had its cause outside. Returns `None` if the number is unknown.
    pub fn count_limit_hits(&self, claim: &SandboxName) -> Option<u64> {
        let count = |name| (self.cgroups).count_limit_hits(&self.records.get(name).ok()?.cgroup);
        self.list_members(claim).ok()?.iter().map(count).sum()
    }

    /// Creates the record of a sandbox, and then its network namespace and its cgroups. A sandbox
    /// has `layers` if the host mounts its root.
    ///
    /// After every error but [`SandboxError::Exists`], the caller has to destroy the sandbox.
    #[tracing::instrument(name = "claim_resources", level = "debug", skip_all)]
    pub(crate) async fn claim(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: Option<&Layers>,
    ) -> Result<Record> {
        let (this, spec) = (self.clone(), spec.clone());
        let (name, layers) = (name.clone(), layers.cloned());
        let _creating = self.creating_cgroups.read().await;
        blocking(move || {
            // The name comes first, so that the clean-up cannot hit another sandbox.
            let bundle = this.records.claim_name(&name)?;
            spec.validate()?;
            layers.iter().try_for_each(Layers::validate)?;
            let (layers, ids) = (layers.unwrap_or_default(), IdRange::claim(&bundle)?);
            let record = Record::new(&this.config, &name, &layers, &spec, ids);
            this.records.save(&record)?;
            if record.member.is_none() {
                netns::create(&record.netns)?;
            }
            this.cgroups.create(&record.cgroup)?;
            let _ = this.claimed.send(name);
            Ok(record)
        })
        .await
    }

    /// Connects a sandbox to the outside, unless it has no network.
    pub(crate) async fn connect_network(&self, record: &Record) -> Result<()> {
        if record.network != Network::None {
            self.networks.connect(record).await?;
        }
        Ok(())
    }

    /// Loads the record of a sandbox that has a cgroup.
    pub(crate) fn load_running(&self, name: &SandboxName) -> Result<Record> {
        let record = self.records.get(name)?;
        if !self.cgroups.exists(&record.cgroup) {
            return Err(SandboxError::NotRunning(name.to_string()));
        }
        Ok(record)
    }
}
