//! Finds the host for a creation, a fork or a restore. The store advises, and the chosen host has
//! the last word: after a refusal, the [`Search`] goes on to the next one. The API calls this. See
//! `docs/design/87-placement.md`.

use std::time::{Duration, Instant};

use axum::http::HeaderName;
use tidepool_host_client::Call;
use tidepool_proto::api::{CreateSandbox, ForkRequest, Isolation, RestoreRequest, SandboxState};
use tidepool_proto::hosts::{Host as HostRecord, HostState};
use tidepool_proto::image_keys::derive_image_key;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::placement::{Demand, Placement};
use tidepool_proto::{CheckpointId, ErrorKind, ErrorReason, RefusalReason};

use crate::cluster::fleet::{check_takes_sandboxes, find_host_record};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::fork::describe_fork;
use crate::operations::isolation::choose_isolation;
use crate::progress::Reporter;
use crate::sandbox::Sandbox;
use crate::state::waiting_line::Place;

/// The most hosts that are tried for one request, unless it waits.
const MAX_TRIES: usize = 4;
/// The longest wait for memory that a request may ask for.
const MAX_WAIT_S: u32 = 24 * 3600;
/// The time between two tries of a request that waits for memory.
const ROOM_POLL: Duration = Duration::from_millis(500);
/// The time between two looks at the line of waiting creations.
const LINE_POLL: Duration = Duration::from_millis(50);
/// A request waits so long for an earlier try of itself that is under way on another host.
const EARLIER_TRY_TIME: Duration = Duration::from_secs(10);
const EARLIER_TRY_POLL: Duration = Duration::from_millis(50);
/// The time between two looks at the state of a host that has not responded yet.
const LOSS_POLL: Duration = Duration::from_secs(2);

/// The search for one request.
pub(crate) struct Search<'a> {
    host: &'a Host,
    way: Way,
    /// The host of the last try. None for this one.
    target: Option<Placement>,
    /// A further host would do no better than that of the last try.
    is_exhausted: bool,
    /// The store did not name a host for the last try.
    lacks_advice: bool,
    began: Instant,
    /// How long the request waits for memory.
    patience: Duration,
    /// Set once the request has begun to wait.
    wait: Option<Place>,
}

enum Way {
    /// The request stays on this host.
    Here,
    /// The request names another host.
    Named(Placement),
    Advised(Box<Demand>),
}

impl<'a> Search<'a> {
    fn new(host: &'a Host, way: Way) -> Self {
        Self {
            host,
            way,
            target: None,
            is_exhausted: false,
            lacks_advice: false,
            began: Instant::now(),
            patience: Duration::ZERO,
            wait: None,
        }
    }

    /// Begins the search for a creation. Takes the fields about its place out of the request, so
    /// that every host sees the same request in each retry.
    pub(crate) async fn for_creation(host: &'a Host, request: &mut CreateSandbox) -> Result<Self> {
        let (named, wait_s) = (request.host.take(), request.wait_s.take().unwrap_or(0));
        if wait_s > MAX_WAIT_S {
            let text = format!("a creation waits for at most {MAX_WAIT_S} seconds");
            return Err(HostError::invalid(text));
        }
        let way = match named {
            Some(name) => find_named(host, &name).await?,
            None if host.membership.is_none() || is_tied_to_host(request) => Way::Here,
            None => describe_creation(host, request).await?,
        };
        if matches!(way, Way::Named(_)) && !request.mounts.is_empty() {
            let text =
                "mounts are directories of the host that is asked; ask the named host itself";
            return Err(HostError::invalid(text));
        }
        Ok(Self {
            patience: Duration::from_secs(wait_s.into()),
            ..Self::new(host, way)
        })
    }

    /// Begins the search for a fork, on the host of its parent.
    pub(crate) async fn for_fork(
        host: &'a Host,
        parent: &Sandbox,
        request: &mut ForkRequest,
    ) -> Result<Self> {
        if let Some(name) = request.host.take() {
            return Ok(Self::new(host, find_named(host, &name).await?));
        }
        let is_free = host.membership.is_some()
            && !request.stopped
            && request.isolation.is_none()
            && parent.record.spec.mounts.is_empty();
        let wanted = (request.checkpoint.as_deref(), request.files_only);
        let found = match is_free {
            true => read_manifest(host, parent, wanted).await,
            false => None,
        };
        let is_ready_here = |(checkpoint, manifest): &(CheckpointId, Manifest)| {
            (host.ready).count_requested(*checkpoint, manifest.processes.is_some()) > 0
                && (host.room).fits(&describe_fork(host, parent, manifest, &request.name))
        };
        let found = found.filter(|found| host.start_trials.is_failing() || !is_ready_here(found));
        let way = found.map_or(Way::Here, |(_, manifest)| {
            Way::Advised(Box::new(Demand {
                preferred: host.encode_id(),
                has_data: true,
                ..describe_fork(host, parent, &manifest, &request.name)
            }))
        });
        Ok(Self::new(host, way))
    }

    /// Names the hosts that could take the request.
    fn describe_wish(&self) -> String {
        match &self.way {
            Way::Here => String::new(),
            Way::Named(named) => named.name.clone(),
            Way::Advised(demand) => format!("{:?} {}", demand.needs, demand.isolation),
        }
    }

    fn join_line(&mut self) -> &Place {
        let (line, wish) = (&self.host.room.waiting_creations, self.describe_wish());
        self.wait.get_or_insert_with(|| line.join(wish))
    }

    /// Lets a creation that may wait come after those that wait already. When its time has ended,
    /// it gets one try.
    pub(crate) async fn wait_for_turn(&mut self, name: &str, report: &Reporter) {
        if self.wait.is_none() {
            let line = &self.host.room.waiting_creations;
            let must_wait = !self.patience.is_zero() && line.has_waiter(&self.describe_wish());
            // A repeated request needs no room to find its first try.
            let first_try = SandboxRef::new(name);
            if !must_wait || self.host.sandboxes.look_up(&first_try).await.is_ok() {
                return;
            }
            report.progress("waiting for memory", 0, None);
        }
        while !self.join_line().begin_try(Instant::now()) && self.began.elapsed() < self.patience {
            tokio::time::sleep(LINE_POLL).await;
        }
    }

    /// Tells why the host of the next try gets a new sandbox.
    pub(crate) fn explain_choice(&self) -> String {
        let asked = self.host.config.choose_host_name();
        match (&self.way, &self.target) {
            (Way::Named(_), _) => "created here, as the request named this host".into(),
            _ if self.lacks_advice => {
                "created here, on the host that was asked, as the store named no host".into()
            }
            (_, None) => "created here, on the host that was asked".into(),
            (_, Some(_)) => format!("created here, as this host fit better than {asked}"),
        }
    }

    /// Chooses the host of the next try. Returns `None` for this host.
    pub(crate) async fn choose_next(&mut self) -> Option<Placement> {
        let chosen = match &self.way {
            Way::Here => None,
            Way::Named(named) => Some(named.clone()),
            Way::Advised(demand) => self.host.place_one(demand).await,
        };
        self.is_exhausted = match (&self.way, &chosen) {
            (Way::Advised(demand), Some(chosen)) => {
                !chosen.misfit.is_empty() || demand.excluded.len() + 1 >= MAX_TRIES
            }
            _ => true,
        };
        self.lacks_advice = matches!(self.way, Way::Advised(_)) && chosen.is_none();
        self.target = chosen.filter(|chosen| chosen.host != self.host.encode_id());
        self.target.clone()
    }

    /// Takes the error of the last try. Returns it unless another try shall follow.
    pub(crate) async fn note_failure(&mut self, error: HostError, report: &Reporter) -> Result<()> {
        let error = match self.way {
            Way::Advised(_) => error.blame_fleet(),
            _ => error,
        };
        let (reason, elapsed) = (error.reason, self.began.elapsed());
        let lacks_room = reason == Some(ErrorReason::NoRoom);
        if lacks_room && matches!(self.way, Way::Here) && self.host.config.no_sandboxes {
            return Err(HostError::conflict(
                "this host has the setting no-sandboxes, and the request can run only on the host \
                 that is asked; ask or name another host",
            ));
        }
        let may_pass = self.target.is_some() || self.host.start_trials.is_failing();
        let is_passing = may_pass && error.kind == ErrorKind::Unavailable;
        if reason == Some(ErrorReason::Starting) {
            if elapsed > EARLIER_TRY_TIME || matches!(self.way, Way::Here) {
                return Err(error);
            }
            tokio::time::sleep(EARLIER_TRY_POLL).await;
        } else if let Way::Advised(demand) = &mut self.way
            && (lacks_room || is_passing)
            && !self.is_exhausted
        {
            let tried = self.target.as_ref().map(|target| target.host.clone());
            (demand.excluded).push(tried.unwrap_or_else(|| self.host.encode_id()));
        } else if lacks_room && elapsed < self.patience {
            report.progress("waiting for memory", 0, None);
            self.join_line().note_refusal();
            if let (Some(refused), Way::Advised(demand)) = (&self.host.room.refused_work, &self.way)
            {
                refused.forget_refusal(demand.ticket);
            }
            tokio::time::sleep(ROOM_POLL).await;
            if let Way::Advised(demand) = &mut self.way {
                demand.excluded.clear();
            }
        } else {
            return Err(error);
        }
        Ok(())
    }
}

/// Returns whether a creation names directories or servers of the host that it asks.
fn is_tied_to_host(request: &CreateSandbox) -> bool {
    let is_local = |url: &String| {
        let url = reqwest::Url::parse(url).ok();
        let name = url.as_ref().and_then(|url| url.host_str()).unwrap_or("");
        let address = name.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
        name == "localhost" || address.is_ok_and(|ip| ip.is_loopback() || ip.is_unspecified())
    };
    !request.mounts.is_empty() || request.model_urls.values().any(is_local)
}

async fn describe_creation(host: &Host, request: &CreateSandbox) -> Result<Way> {
    if tidepool_proto::needs::check_names(&request.needs).is_err() {
        return Ok(Way::Here);
    }
    let team = host.teams.find_settings(&request.name).await?;
    let mut demand = host.describe_new(&request.name, &request.needs);
    if choose_isolation(host, request.isolation, team.as_ref())? == Isolation::Vm {
        let vms = host.backends.find(Isolation::Vm).ok();
        let Some(feature) = vms.and_then(|vms| vms.feature()) else {
            return Ok(Way::Here);
        };
        demand.needs.push(feature.into());
    }
    if request.isolation.is_none() {
        // The sandbox must not get a weaker isolation than this host would give it.
        demand.isolation = host.config.isolation.name().into();
    }
    // The creation itself reports why it cannot find the image.
    if let Ok(image) = host.images.find_image(&request.image).await {
        demand.image = derive_image_key(image.tree);
    }
    demand.preferred = host.encode_id();
    Ok(Way::Advised(Box::new(demand)))
}

async fn find_named(host: &Host, name: &str) -> Result<Way> {
    if host.membership.is_none() && name == host.config.choose_host_name() {
        return Ok(Way::Here);
    }
    host.require_membership()?;
    let named = find_host_record(host, name).await?;
    if named.state != HostState::Active.code() {
        let state = HostState::of(named.state).map_or("unknown", HostState::name);
        let text = format!("host {} is {state} and takes no sandboxes", named.name);
        return Err(HostError::conflict(text));
    }
    check_takes_sandboxes(&named)?;
    if named.id == host.encode_id() {
        return Ok(Way::Here);
    }
    Ok(Way::Named(Placement {
        host: named.id,
        name: named.name,
        addr: named.addr,
        misfit: String::new(),
    }))
}

/// Reads the checkpoint that a request names, or else the newest one, as it would be restored.
async fn read_manifest(
    host: &Host,
    sandbox: &Sandbox,
    (checkpoint, files_only): (Option<&str>, bool),
) -> Option<(CheckpointId, Manifest)> {
    let store = &host.store;
    let (id, mut manifest) = match checkpoint {
        Some(which) => store.resolve_checkpoint(sandbox.id, which).await.ok()?,
        None => {
            let (id, manifest, _) = store.head(sandbox.id).await.ok()??;
            (id, manifest)
        }
    };
    manifest.processes.take_if(|_| files_only);
    Some((id, manifest))
}

/// Finds another host for a restore that this host has refused, since it is full or closed.
pub(crate) async fn find_other_host(
    host: &Host,
    sandbox: &Sandbox,
    request: &RestoreRequest,
    refusal: &HostError,
) -> Option<Placement> {
    let is_closed = refusal.refusal == Some(RefusalReason::HostClosed);
    if !is_closed && refusal.reason != Some(ErrorReason::NoRoom) {
        return None;
    }
    place_elsewhere(host, sandbox, request).await
}

/// Finds another host for the restore of a stopped sandbox, if the starts of this host fail.
pub(crate) async fn find_working_host(
    host: &Host,
    sandbox: &Sandbox,
    request: &RestoreRequest,
) -> Option<Placement> {
    if !host.start_trials.is_failing() || sandbox.state() != SandboxState::Dead {
        return None;
    }
    place_elsewhere(host, sandbox, request).await
}

async fn place_elsewhere(
    host: &Host,
    sandbox: &Sandbox,
    request: &RestoreRequest,
) -> Option<Placement> {
    let wanted = (request.checkpoint.as_deref(), request.files_only);
    let (_, manifest) = read_manifest(host, sandbox, wanted).await?;
    let mut demand = host.describe_stored(sandbox, &manifest);
    demand.excluded.push(host.encode_id());
    let placement = host.place_one(&demand).await;
    placement.filter(|placement| placement.misfit.is_empty())
}

/// Sends a request to the chosen host. Gives up if that host is lost meanwhile.
pub(crate) async fn ask_chosen<T>(
    host: &Host,
    target: &Placement,
    call: Call<T>,
    headers: &[(HeaderName, &str)],
    report: &Reporter,
) -> Result<T> {
    let addr = target.addr.parse().map_err(HostError::caused_by)?;
    let response = (host.require_membership()?.peers).follow(addr, call, headers, report);
    tokio::select! {
        response = response => response,
        lost = wait_for_loss(host, target) => Err(lost),
    }
}

async fn wait_for_loss(host: &Host, target: &Placement) -> HostError {
    let lives = |other: &HostRecord| {
        other.id == target.host && HostState::of(other.state).is_none_or(HostState::has_lease)
    };
    loop {
        tokio::time::sleep(LOSS_POLL).await;
        if (host.store.client.hosts().await).is_ok_and(|hosts| !hosts.iter().any(lives)) {
            let text = format!("host {} is lost; repeat the request", target.name);
            return HostError::unavailable(ErrorReason::HostUnavailable, text);
        }
    }
}
