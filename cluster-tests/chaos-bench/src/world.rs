//! Everything that the steps of one run share, and the beginning and end of its faults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

use parking_lot::Mutex;
use tempfile::TempDir;
use tidepool_cluster_tests::api::{Api, calls};
use tidepool_cluster_tests::network::ip;
use tidepool_cluster_tests::random::Random;
use tidepool_cluster_tests::release::{Release, find_program};
use tidepool_proto::api::{SandboxInfo, SandboxState};

use crate::plan::model::Sandbox;
use crate::plan::script::{Fault, Setup};
use crate::rig::client::{Client, Entrance, Failure};
use crate::rig::faults::Injection;
use crate::rig::machine::Machine;
use crate::rig::machines::{CLIENT, HOST_PORT, Machines};
use crate::rig::payments::Payments;
use crate::rig::ticks::Ticks;
use crate::violation::{Checked, Kind};

pub(crate) struct World {
    pub(crate) setup: Setup,
    pub(crate) client: Client,
    pub(crate) machines: Arc<Mutex<Machines>>,
    pub(crate) ticks: Ticks,
    pub(crate) payments: Payments,
    /// The hosts of the acknowledged secret, which differ for each version.
    pub(crate) secret_hosts: Option<Vec<String>>,
    /// The choices of the step under way.
    pub(crate) random: Random,
    /// The sandboxes by their place, without that of the step under way.
    pub(crate) sandboxes: BTreeMap<usize, Sandbox>,
    /// The sandboxes as the newest backup has them.
    pub(crate) backup: BTreeMap<usize, Sandbox>,
    /// A rule may have removed checkpoints.
    pub(crate) has_had_rule: bool,
    /// The last fault may have killed a sandbox, which then waits for its user's restore.
    pub(crate) may_have_killed: bool,
    pub(crate) helpers_hit: Vec<String>,
    pub(crate) restores_checked: u64,
    pub(crate) image_root: PathBuf,
    fault: Option<JoinHandle<Option<String>>>,
    names_made: u64,
    pub(crate) dir: TempDir,
}

impl World {
    /// Starts the store and the first host.
    pub(crate) fn start(setup: &Setup, release: Option<&Release>, image_root: &Path) -> Self {
        let dir = TempDir::with_prefix_in("tp-chaos-", "/var/tmp").expect("a directory");
        let machines = Machines::start(setup, release);
        let issue = || machines.issue_certificate("operator", &dir.path().join("operator"));
        let mut world = Self {
            setup: setup.clone(),
            client: Client {
                entrances: Vec::new(),
                choice: 0.into(),
                is_disturbed: false,
                is_verbose: false,
                cli: find_program(release, "tidepool"),
                netns: machines.network().open(CLIENT).expect("a namespace"),
                operator_identity: (setup.hosts > 1).then(issue),
            },
            payments: Payments::start(&machines.network().open(CLIENT).expect("a namespace")),
            machines: Arc::new(Mutex::new(machines)),
            ticks: Ticks::new(dir.path().join("out")),
            secret_hosts: None,
            random: Random::new(0),
            sandboxes: BTreeMap::new(),
            backup: BTreeMap::new(),
            has_had_rule: setup
                .host_options
                .iter()
                .any(|o| o.starts_with("--retention")),
            may_have_killed: false,
            helpers_hit: Vec::new(),
            restores_checked: 0,
            image_root: image_root.into(),
            fault: None,
            names_made: 0,
            dir,
        };
        world.learn_hosts();
        world
    }

    pub(crate) fn learn_hosts(&mut self) {
        let open = |machine: &Machine| Entrance {
            name: machine.name(),
            api: machine.host.api(),
            address: match self.setup.hosts {
                1 => machine.host.socket().display().to_string(),
                _ => format!("{}:{HOST_PORT}", ip(machine.number)),
            },
        };
        self.client.entrances = self.machines.lock().hosts.iter().map(open).collect();
    }

    /// Returns a new name for a sandbox, or a new idempotency key.
    pub(crate) fn make_name(&mut self, prefix: &str) -> String {
        self.names_made += 1;
        format!("{prefix}{}", self.names_made)
    }

    /// Waits until a sandbox is running, paused or stopped, as its model says.
    pub(crate) fn wait_for_phase(&self, sandbox: &Sandbox) -> Checked<SandboxInfo> {
        let (name, wanted) = (&sandbox.name, sandbox.phase);
        let shown = self.client.retry(|entrance| {
            let shown = entrance.api.ask(calls::show_sandbox(name))?;
            if [wanted, SandboxState::Running].contains(&shown.state) {
                return Ok(shown);
            }
            self.revive_if_killed(entrance, sandbox);
            let (state, stranded, death) = (shown.state, shown.stranded, shown.last_death);
            Err(Failure::not_yet(format!(
                "{name} is {state:?}, not {wanted:?}: {stranded:?} {death:?}"
            )))
        })?;
        Kind::RunsUnasked.unless(shown.state == wanted, || {
            format!("{name} runs, and should be {wanted:?}")
        })?;
        Ok(shown)
    }

    /// Retries a request that needs its sandbox alive.
    pub(crate) fn ask_about<T>(
        &self,
        sandbox: &Sandbox,
        attempt: impl Fn(&Api) -> anyhow::Result<T>,
    ) -> Checked<T> {
        self.client.retry(|entrance| {
            Ok(attempt(&entrance.api).inspect_err(|_| self.revive_if_killed(entrance, sandbox))?)
        })
    }

    pub(crate) fn revive_if_killed(&self, entrance: &Entrance, sandbox: &Sandbox) {
        if self.may_have_killed && sandbox.phase == SandboxState::Running {
            // A sandbox that runs refuses this. The caller's next try shows any other failure.
            let _ = entrance
                .api
                .ask(calls::restore_sandbox(&sandbox.name, &Default::default()));
        }
    }

    /// Returns the index of a sandbox's host, or 0 for a stopped sandbox.
    pub(crate) fn find_holder(&self, sandbox: &Sandbox) -> Checked<usize> {
        let holder = self.wait_for_phase(sandbox)?.host;
        let mut entrances = self.client.entrances.iter();
        Ok(entrances
            .position(|entrance| Some(&entrance.name) == holder.as_ref())
            .unwrap_or(0))
    }

    pub(crate) fn begin_fault(&mut self, fault: Fault, target: usize) {
        let (machines, random) = (self.machines.clone(), self.random.clone());
        let injection = Injection {
            machines,
            target,
            random,
        };
        self.client.is_disturbed = true;
        self.may_have_killed = matches!(fault, Fault::KillInit | Fault::KillHelper);
        self.fault = Some(std::thread::spawn(move || injection.run(fault)));
    }

    pub(crate) fn has_fault_ended(&self) -> bool {
        self.fault.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Waits for the end of the fault, and until all hosts and sandboxes are back.
    pub(crate) fn settle(&mut self) -> Checked {
        if let Some(fault) = self.fault.take() {
            let hit = fault
                .join()
                .map_err(|_| Kind::Crash.with("a fault could not be ended"))?;
            self.helpers_hit.extend(hit);
        }
        for entrance in &self.client.entrances {
            self.client.retry(|_| {
                let is_ready = entrance.api.ask(calls::read_status())?.store.ready;
                let is_member = self.setup.hosts > 1;
                let hosts = is_member
                    .then(|| entrance.api.ask(calls::list_hosts()))
                    .transpose()?;
                // A forgotten host is in no list until it is back.
                let is_listed = hosts
                    .as_ref()
                    .is_none_or(|all| all.iter().any(|h| h.name == entrance.name));
                if is_ready
                    && is_listed
                    && hosts
                        .iter()
                        .flatten()
                        .all(|host| matches!(&*host.state, "active" | "removed"))
                {
                    return Ok(());
                }
                Err(Failure::not_yet(format!(
                    "{} does not see all hosts back",
                    entrance.name
                )))
            })?;
        }
        for sandbox in self.sandboxes.values() {
            self.wait_for_phase(sandbox)?;
        }
        self.client.is_disturbed = false;
        Ok(())
    }
}

impl Drop for World {
    fn drop(&mut self) {
        if let Some(fault) = self.fault.take() {
            let _ = fault.join();
        }
    }
}
