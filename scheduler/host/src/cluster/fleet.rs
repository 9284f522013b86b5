//! The hosts of the cluster, for operators: list, invite, drain, evacuate, remove, and move
//! sandboxes. The API calls this.

use std::net::SocketAddr;
use std::time::Duration;

use tidepool_host_client::calls;
use tidepool_proto::api::{
    ChangeHost, EvacuateHost, Evacuation, HostChange, HostInfo, HostInvitation, HostMemory,
    InviteHosts, MovePlan, SandboxInfo, SandboxState,
};
use tidepool_proto::hosts::{AssignmentInfo, Host as HostRecord, HostState, Hosts};
use tidepool_proto::{ErrorKind, HostId};
use tidepool_startup::address::Address;
use tidepool_store_client::Client;
use tidepool_store_client::host_tls::notice_lost_machine;
use tidepool_store_node::Token;
use tokio::net::TcpStream;

use crate::cluster::evacuation::leave_machine;
use crate::cluster::mover::plan_drain;
use crate::cluster::removal::remove_host;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::listing::{count_on_namesakes, list_living_everywhere};
use crate::host::sandbox_ref::SandboxRef;
use crate::membership::Membership;
use crate::membership::invitation::Invitation;
use crate::membership::spot_token::SpotToken;
use crate::notices::remove_marker;

/// The time between two looks at a sandbox that moves.
const MOVE_POLL: Duration = Duration::from_millis(50);
/// The host that asks for a detour waits no longer.
const DIAL_TIME: Duration = Duration::from_secs(2);
/// The longest lifetime of an invitation.
const MAX_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

pub(crate) struct Fleet<'a> {
    pub(crate) host: &'a Host,
    pub(crate) membership: &'a Membership,
    /// The client for operator requests. It lacks operator rights if no store node runs here.
    pub(crate) operator: &'a Client,
}

impl Fleet<'_> {
    /// Lists the hosts of the cluster by name.
    pub(crate) async fn list_hosts(&self) -> Result<Vec<HostInfo>> {
        let sandboxes = list_living_everywhere(self.host).await?;
        let Hosts { hosts, loads } = self.host.store.client.hosts_with_loads().await?;
        let of_namesakes = count_on_namesakes(self.host, &hosts).await;
        let describe = |host: HostRecord| {
            let profile = host.profile.unwrap_or_default();
            let memory = (loads.iter().find(|load| load.host == host.id)).map(|load| {
                let used = load.used_bytes.saturating_sub(load.foreign_bytes);
                let share = profile.memory_bytes.saturating_sub(load.foreign_bytes);
                HostMemory::new(used, share, load.waiting.into())
            });
            let is_there = |sandbox: &&SandboxInfo| {
                host.state != HostState::Removed.code() && sandbox.host.as_ref() == Some(&host.name)
            };
            HostInfo {
                id: hex::encode(&host.id),
                state: HostState::of(host.state)
                    .map_or("unknown", HostState::name)
                    .to_owned(),
                sandboxes: (of_namesakes.get(&host.id[..]).copied())
                    .unwrap_or(sandboxes.iter().filter(is_there).count())
                    as u64,
                is_this: host.id == self.membership.id().0[..],
                name: host.name,
                addr: host.addr,
                kernel: profile.kernel,
                features: profile.features,
                memory_bytes: profile.memory_bytes,
                memory,
            }
        };
        let mut hosts: Vec<HostInfo> = hosts.into_iter().map(describe).collect();
        hosts.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
        Ok(hosts)
    }

    /// Makes a token with which hosts join this one's cluster.
    pub(crate) async fn invite_hosts(&self, request: &InviteHosts) -> Result<HostInvitation> {
        let lifetime = Duration::from_secs(request.minutes.saturating_mul(60));
        if request.spot {
            return self.invite_spot_hosts(lifetime, request.uses).await;
        }
        let lifetime = lifetime.min(MAX_LIFETIME);
        if lifetime.is_zero() || request.uses == 0 {
            return Err(HostError::invalid(
                "an invitation needs a lifetime and uses",
            ));
        }
        let store_token = self.operator.issue_token(lifetime, request.uses).await?;
        let invitation = Invitation {
            store_token,
            addr: self.membership.addr,
            domain: self.host.store.domain.clone(),
            secret: self.membership.invitations.open(lifetime, request.uses)?,
        };
        Ok(HostInvitation {
            token: invitation.encode(),
            serial: None,
        })
    }

    async fn invite_spot_hosts(&self, lifetime: Duration, uses: u32) -> Result<HostInvitation> {
        if uses != 0 {
            let text = "any number of spot hosts may use their token, so `uses` must be 0";
            return Err(HostError::invalid(text));
        }
        let domain = &self.host.store.domain;
        let issued = self.operator.issue_host_token(lifetime, domain).await?;
        let Token { identity, addrs } = Token::decode(&issued).map_err(HostError::caused_by)?;
        // Names outlast the replacement of the store's machines, and addresses may not.
        let mut store = self.host.config.store.clone();
        let is_named = store.iter().any(|own| matches!(own, Address::Name { .. }));
        if !is_named {
            store = addrs.into_iter().map(Address::Ip).collect();
        }
        let token = SpotToken {
            identity,
            domain_key: *self.host.store.key.as_bytes(),
            store,
        };
        Ok(HostInvitation {
            token: token.encode(),
            serial: Some(token.read_facts()?.serial.to_string()),
        })
    }

    /// Gives the domain key to a new host that knows the secret of an invitation.
    pub(crate) fn give_key(&self, secret: &str) -> Result<String> {
        let secret = hex::decode(secret).unwrap_or_default();
        if !self.membership.invitations.redeem(&secret) {
            let text = "this invitation has ended; ask for another with `tidepool host invite`";
            return Err(HostError::new(ErrorKind::Denied, text));
        }
        Ok(hex::encode(self.host.store.key.as_bytes()))
    }

    /// Drains a host, makes it active again, or removes it.
    pub(crate) async fn change_host(
        &self,
        which: &str,
        request: &ChangeHost,
    ) -> Result<HostChange> {
        let state = [HostState::Active, HostState::Draining, HostState::Removed]
            .into_iter()
            .find(|state| state.name() == request.state)
            .ok_or_else(|| HostError::invalid("a host can be active, draining or removed"))?;
        let id = self.find_host(which).await?;
        if state == HostState::Removed {
            return remove_host(self.operator, id).await;
        }
        if state == HostState::Draining {
            self.take_over_drain(id).await?;
        }
        self.operator.change_host(id, state).await?;
        Ok(HostChange::default())
    }

    /// Tells a host that drains for a cloud's notice that an operator wants the drain too.
    async fn take_over_drain(&self, id: HostId) -> Result<()> {
        if id == self.membership.id() {
            return remove_marker(self.host);
        }
        let hosts = self.host.store.client.hosts().await?;
        let draining =
            |host: &&HostRecord| host.id == id.0[..] && host.state == HostState::Draining.code();
        if let Some(addr) = hosts
            .iter()
            .find(draining)
            .and_then(|host| host.addr.parse().ok())
        {
            let request = ChangeHost {
                state: HostState::Draining.name().into(),
            };
            let told = self
                .membership
                .peers
                .ask(addr, calls::change_host(&id.to_string(), &request));
            // A machine that is gone needs no word.
            let _ = tokio::time::timeout(DIAL_TIME, told).await;
        }
        Ok(())
    }

    /// Tells where a drain of a host would move its sandboxes, and which ones would stay.
    pub(crate) async fn plan_drain(&self, which: &str) -> Result<MovePlan> {
        let id = self.find_host(which).await?;
        if id == self.membership.id() {
            return plan_drain(self.host).await;
        }
        let addr = self.find_address(id).await?;
        let call = calls::plan_drain(&id.to_string());
        self.membership.peers.ask(addr, call).await
    }

    /// Moves all sandboxes of a host to others before a deadline.
    pub(crate) async fn evacuate_host(
        &self,
        which: &str,
        request: &EvacuateHost,
    ) -> Result<Evacuation> {
        let id = self.find_host(which).await?;
        self.take_over_drain(id).await?;
        self.operator.change_host(id, HostState::Draining).await?;
        if id == self.membership.id() {
            return leave_machine(self.host, request).await;
        }
        let addr = self.find_address(id).await?;
        let call = calls::evacuate_host(&id.to_string(), request);
        self.membership.peers.ask(addr, call).await
    }

    /// Opens a TCP connection to the API of a host, for the detour of another one.
    pub(crate) async fn dial_host(&self, which: &str) -> Result<TcpStream> {
        let addr = self.find_address(self.find_host(which).await?).await?;
        let dial = async {
            let stream = tokio::time::timeout(DIAL_TIME, TcpStream::connect(addr)).await??;
            stream.set_nodelay(true)?;
            notice_lost_machine(&stream).map(|()| stream)
        };
        dial.await.map_err(|e| {
            let text = format!("cannot connect to the host at {addr}: {e}");
            HostError::new(ErrorKind::Unavailable, text).with_source(e)
        })
    }

    async fn find_address(&self, id: HostId) -> Result<SocketAddr> {
        let hosts = self.host.store.client.hosts().await?;
        let found = hosts.iter().find(|host| host.id == id.0[..]);
        let addr = found.and_then(|host| host.addr.parse().ok());
        addr.ok_or_else(|| HostError::failed(format!("host {id} has no address")))
    }

    async fn find_host(&self, which: &str) -> Result<HostId> {
        let record = find_host_record(self.host, which).await?;
        let id = record.id.as_ref().try_into();
        id.map(HostId).map_err(HostError::caused_by)
    }

    /// Moves a sandbox to another host and waits until it runs there.
    pub(crate) async fn move_sandbox(
        &self,
        which: &SandboxRef,
        to: &str,
        reason: &str,
    ) -> Result<SandboxInfo> {
        let sandbox = self.host.sandboxes.resolve(which).await?;
        let target = find_host_record(self.host, to).await?;
        check_takes_sandboxes(&target)?;
        let target = HostId(
            target
                .id
                .as_ref()
                .try_into()
                .map_err(HostError::caused_by)?,
        );
        let client = &self.host.store.client;
        let needs = &sandbox.record.needs;
        // `false`: take the sandbox even from a living holder.
        let assigned = client.assign_with_needs(sandbox.id, needs, target, reason, false);
        let assigned = assigned.await?;
        let version = |info: &AssignmentInfo| info.assignment.as_ref().map(|a| a.version);
        let addr = assigned.holder.as_ref().and_then(|h| h.addr.parse().ok());
        let addr = addr.ok_or_else(|| HostError::failed(format!("{to} has no address")))?;
        loop {
            let call = calls::show_sandbox(&sandbox.id.to_string());
            // The new host may not know the sandbox yet.
            if let Ok(info) = self.membership.peers.ask(addr, call).await
                && matches!(info.state, SandboxState::Running | SandboxState::Paused)
            {
                return Ok(info);
            }
            let now = client.assignment(sandbox.id).await?;
            if version(&now) != version(&assigned) {
                let text = match now.assignment.filter(|a| a.wanted) {
                    Some(now) => format!("{to} did not start {which}: {}", now.reason),
                    None => format!(
                        "{which} runs on no host: it fell asleep, was stopped or could not start \
                         during the move to {to}; see `tidepool sandbox show {which}`"
                    ),
                };
                return Err(HostError::failed(text));
            }
            self.membership.peers.links.check_hope(addr)?;
            tokio::time::sleep(MOVE_POLL).await;
        }
    }
}

/// Refuses a host that a request names, if the host only answers requests.
pub(super) fn check_takes_sandboxes(named: &HostRecord) -> Result<()> {
    if named.is_only_for_requests() {
        let name = &named.name;
        let text = format!("host {name} has the setting no-sandboxes; name another host");
        return Err(HostError::conflict(text));
    }
    Ok(())
}

/// Finds a host by its name, or by at least 4 leading digits of its id.
pub(super) async fn find_host_record(host: &Host, which: &str) -> Result<HostRecord> {
    let mut found = host.store.client.hosts().await?;
    found.retain(|host| {
        host.name == which || (which.len() >= 4 && hex::encode(&host.id).starts_with(which))
    });
    // A new machine may have the name of a removed one.
    let is_present = |host: &HostRecord| host.state != HostState::Removed.code();
    if found.iter().any(is_present) {
        found.retain(is_present);
    }
    if found.len() > 1 {
        let text = format!("{which:?} names several hosts; use the start of an id");
        return Err(HostError::invalid(text));
    }
    found.pop().ok_or_else(|| {
        HostError::not_found(format!(
            "there is no host {which:?}; `tidepool host list` lists all hosts"
        ))
    })
}
