//! Everything that the steps of one run share, and the beginning and end of its faults.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::Arc;
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant, UNIX_EPOCH};

use parking_lot::Mutex;
use tempfile::TempDir;
use tidepool_cluster_tests::api::{Api, calls};
use tidepool_cluster_tests::network::{ip, run_in};
use tidepool_cluster_tests::random::Random;
use tidepool_cluster_tests::registry::Registry;
use tidepool_cluster_tests::release::{Release, find_program};
use tidepool_proto::api::events::EventRange;
use tidepool_proto::api::{SandboxInfo, SandboxState};

use crate::plan::model::Sandbox;
use crate::plan::script::{Fault, Setup};
use crate::rig::client::{Client, Entrance, Failure};
use crate::rig::faults::Injection;
use crate::rig::image::Images;
use crate::rig::machine::Machine;
use crate::rig::machines::{CLIENT, HOST_PORT, Machines, REGISTRY_PORT};
use crate::rig::payments::Payments;
use crate::rig::ticks::Ticks;
use crate::violation::{Checked, Kind};

/// The time in which the event of a failover reaches the log.
const EVENT_TIME: Duration = Duration::from_secs(5);

pub(crate) struct World {
    pub(crate) setup: Setup,
    pub(crate) client: Client,
    pub(crate) machines: Arc<Mutex<Machines>>,
    pub(crate) ticks: Ticks,
    pub(crate) payments: Payments,
    pub(crate) registry: Registry,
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
    pub(crate) images: Arc<Images>,
    /// The fault that the cluster has not been seen to recover from.
    pub(crate) open_fault: Option<Fault>,
    fault: Option<JoinHandle<Option<String>>>,
    /// The last time at which the model allowed for a loss in all sandboxes.
    pub(crate) forgiven_ms: u64,
    names_made: u64,
    pub(crate) dir: TempDir,
}

impl World {
    /// Starts the store and the first host.
    pub(crate) fn start(setup: &Setup, release: Option<&Release>, images: Arc<Images>) -> Self {
        let dir = TempDir::with_prefix_in("tp-chaos-", "/var/tmp").expect("a directory");
        let machines = Machines::start(setup, release);
        let netns = machines.network().open(CLIENT).expect("a namespace");
        let listener = run_in(&netns, || TcpListener::bind((ip(CLIENT), REGISTRY_PORT)));
        let issue = || machines.issue_certificate("operator", &dir.path().join("operator"));
        let mut world = Self {
            setup: setup.clone(),
            payments: Payments::start(&netns),
            registry: Registry::start_on(listener.expect("a free port")),
            client: Client {
                entrances: Vec::new(),
                choice: 0.into(),
                is_disturbed: false,
                is_verbose: false,
                cli: find_program(release, "tidepool"),
                netns,
                operator_identity: (setup.hosts > 1).then(issue),
            },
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
            images,
            open_fault: None,
            forgiven_ms: 0,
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
            number: machine.number,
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
        Kind::WrongState.unless(sandbox.has_limits(shown.limits), || {
            format!("{name} has {:?} after {:?}", shown.limits, sandbox.resized)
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

    /// Returns whether any sandbox may go back to its last checkpoint at present. A machine's
    /// shutdown is a planned stop.
    pub(crate) fn may_lose_work(&self) -> bool {
        let is_unplanned = self.open_fault.is_some_and(|fault| fault != Fault::Reboot);
        is_unplanned || self.may_have_killed
    }

    /// Notes that a sandbox may have gone back to its last checkpoint, without a planned stop.
    pub(crate) fn forgive_loss(&mut self, sandbox: &mut Sandbox) {
        sandbox.state = sandbox.predict_checkpoint();
        self.ticks.forgive_repeats(&sandbox.name);
    }

    pub(crate) fn forgive_all_losses(&mut self) {
        self.forgiven_ms = UNIX_EPOCH.elapsed().map_or(0, |t| t.as_millis() as u64);
        for sandbox in self.sandboxes.values_mut() {
            sandbox.state = sandbox.predict_checkpoint();
            self.ticks.forgive_repeats(&sandbox.name);
        }
    }

    /// Looks for a failover that no fault explains: a busy machine loses leases by itself.
    pub(crate) fn has_failed_over(&self, name: &str) -> Checked<bool> {
        let range = EventRange {
            sandbox: Some(name.into()),
            kind: Some("failover".into()),
            ..Default::default()
        };
        let since = Instant::now();
        while self.setup.hosts > 1 && since.elapsed() < EVENT_TIME {
            let events = self.client.ask(|| calls::list_events(&range))?.events;
            if events.iter().any(|e| e.time_ms >= self.forgiven_ms) {
                return Ok(true);
            }
            sleep(EVENT_TIME / 20);
        }
        Ok(false)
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
        self.open_fault = Some(fault);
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
        if self.may_lose_work() {
            self.forgive_all_losses();
        }
        (self.client.is_disturbed, self.open_fault) = (false, None);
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
