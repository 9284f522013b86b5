//! The caller of a request, as the event log names it. `api::router` adds [`identify_caller`] to
//! all routes, and handlers take an [`Actor`].

use std::fmt::Display;
use std::sync::Arc;

use axum::extract::connect_info::{ConnectInfo, Connected};
use axum::extract::{FromRequestParts, Request, State};
use axum::http::HeaderValue;
use axum::http::request::Parts;
use axum::serve::IncomingStream;
use tidepool_host_client::ACTOR;
use tidepool_proto::api::teams::{TeamInfo, TokenInfo};
use tidepool_proto::api::{RestoreInfo, SandboxInfo};
use tidepool_store_node::Role;

use super::authority::Authority;
use super::member::Member;
use super::socket::SocketListener;
use crate::config::Config;
use crate::events::NewEvent;
use crate::membership::pass::Pass;
use crate::membership::peers::{FORWARDED, NO_WAKE};
use crate::membership::tls::TlsListener;
use crate::operations::present::Access;
use crate::sandbox::Sandbox;
use crate::state::lent_paths::{check_free_of_secrets, check_lent};
use crate::teams::Team;

/// The other end of a connection.
#[derive(Clone)]
pub(super) struct Caller {
    authority: Authority,
    pub(super) origin: Origin,
    pub(super) pass: Pass,
}

#[derive(Debug, Clone)]
pub(super) enum Origin {
    Root,
    /// This process: its E2B gateway and its builds.
    Daemon,
    Host(String),
    Operator(String),
    User(String),
    /// It has shown no certificate.
    Stranger,
}

impl Connected<IncomingStream<'_, SocketListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, SocketListener>) -> Self {
        let peer = stream.io().stream.peer_cred();
        let pid = peer.ok().and_then(|peer| peer.pid());
        let is_own = pid == Some(std::process::id() as i32);
        Self {
            origin: if is_own { Origin::Daemon } else { Origin::Root },
            pass: stream.io().pass.clone(),
            authority: Authority::Operator,
        }
    }
}

impl Connected<IncomingStream<'_, TlsListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, TlsListener>) -> Self {
        let holder = stream.io().holder().unwrap_or_else(|| "unknown".into());
        Self {
            origin: match stream.io().role() {
                Some(Role::Host(_)) => Origin::Host(holder),
                Some(Role::Operator) => Origin::Operator(holder),
                Some(_) => Origin::User(holder),
                None => Origin::Stranger,
            },
            pass: stream.io().pass.clone(),
            authority: Authority::connect_info(stream),
        }
    }
}

/// Gives a request the [`Authority`] and the [`Actor`] of its connection.
pub(super) async fn identify_caller(
    State(host_name): State<Arc<str>>,
    mut request: Request,
) -> Request {
    let named = request.headers_mut().remove(ACTOR);
    let Some(ConnectInfo(caller)) = request.extensions().get::<ConnectInfo<Caller>>().cloned()
    else {
        return request;
    };
    let is_forwarded = request.headers().contains_key(FORWARDED);
    let is_host = matches!(caller.origin, Origin::Host(_));
    let (name, is_peer) = match (caller.origin, named) {
        (Origin::Root, _) => (format!("root@{host_name}"), false),
        (Origin::Daemon, None) => (format!("daemon@{host_name}"), false),
        (Origin::Host(_) | Origin::Daemon, Some(name)) => {
            (String::from_utf8_lossy(name.as_bytes()).into(), false)
        }
        (Origin::Host(name), None) => (name, is_forwarded),
        (Origin::Operator(name) | Origin::User(name), _) => (name, false),
        (Origin::Stranger, _) => (String::new(), false),
    };
    let member = request.extensions().get::<Member>().cloned();
    let token = member.as_ref().and_then(|member| member.token.as_ref());
    let name = token.map_or(name, TokenInfo::name_actor);
    let authority = if member.is_some() {
        Authority::Tenant
    } else {
        caller.authority
    };
    if let Ok(value) = HeaderValue::from_bytes(name.as_bytes()) {
        request.headers_mut().insert(ACTOR, value);
    }
    let actor = Actor {
        name,
        is_peer,
        is_host,
        is_operator: authority == Authority::Operator,
        member_of: member.map(|member| member.team),
    };
    request.extensions_mut().insert(actor);
    (request.extensions_mut()).insert(ConnectInfo(authority));
    request
}

impl<S: Sync> FromRequestParts<S> for Access {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, !> {
        Ok(match parts.headers.contains_key(NO_WAKE) {
            true => Self::ReadOnly,
            false => Self::Write,
        })
    }
}

/// An extractor for the one who asked for a request, at whichever host.
#[derive(Debug, Clone, Default)]
pub(super) struct Actor {
    pub(super) name: String,
    /// Known only to the host that the member asks.
    pub(super) member_of: Option<Arc<Team>>,
    /// Another host asks for a part of a request, and logs that request itself.
    pub(super) is_peer: bool,
    /// The connection has a certificate with the role `host`, which spot tokens have too.
    pub(super) is_host: bool,
    pub(super) is_operator: bool,
}

impl<S: Sync> FromRequestParts<S> for Actor {
    type Rejection = !;

    async fn from_request_parts(request: &mut Parts, _: &S) -> Result<Self, !> {
        Ok(request
            .extensions
            .get::<Self>()
            .cloned()
            .unwrap_or_default())
    }
}

impl Actor {
    pub(super) fn team_info(&self) -> Option<&TeamInfo> {
        Some(&self.member_of.as_ref()?.info)
    }

    pub(super) fn team(&self) -> Option<&str> {
        Some(&self.team_info()?.name)
    }

    /// Checks a path of this host that the caller wants to mount or to import.
    pub(super) fn check_path(&self, config: &Config, path: &str) -> crate::error::Result<()> {
        if self.is_host {
            check_free_of_secrets(config, path.as_ref())?;
        }
        check_lent(config, path.as_ref())
    }

    pub(super) fn did(&self, kind: &str, message: impl Display) -> NewEvent {
        NewEvent::new(kind, message).by(&self.name)
    }

    /// Describes a change of the store, its rules or its backups, which users do not see.
    pub(super) fn managed(&self, kind: &str, message: impl Display) -> NewEvent {
        self.did(kind, message).for_operators()
    }

    /// Makes the event `sandbox.VERB`.
    pub(super) fn changed(&self, verb: &str, sandbox: &Sandbox) -> NewEvent {
        let name = &sandbox.record.name;
        let event = self.did(&format!("sandbox.{verb}"), format!("{verb} sandbox {name}"));
        event
            .about(name, sandbox.id)
            .labelled(sandbox.settings.labels())
    }

    pub(super) fn created(&self, info: &SandboxInfo) -> NewEvent {
        let message = format!(
            "created sandbox {} from the image {}",
            info.name, info.image
        );
        let event = self.did("sandbox.created", message);
        let event = event.labelled(info.labels.clone());
        (event.about(&info.name, info.id).with("image", &info.image)).once_for(info.id)
    }

    pub(super) fn forked(&self, parent: &Sandbox, made: &RestoreInfo) -> NewEvent {
        let (fork, parent_name) = (&made.sandbox, &parent.record.name);
        let message = format!("forked sandbox {} from {parent_name}", fork.name);
        let event = (self
            .did("sandbox.forked", message)
            .about(&fork.name, fork.id))
        .labelled(fork.labels.clone())
        .involving("parent", parent_name, parent.id)
        .with_optional("processes_lost", made.processes_lost.as_ref())
        .once_for(fork.id);
        match &fork.host {
            Some(host) => event.on_host(host),
            None => event,
        }
    }

    /// `kind` is that of a restore or of a rollback.
    pub(super) fn restored(&self, kind: &str, restored: &RestoreInfo) -> NewEvent {
        let (info, turn) = (&restored.sandbox, restored.turn);
        let message = format!(
            "restored sandbox {} from the checkpoint of turn {turn}",
            info.name
        );
        (self.did(kind, message).about(&info.name, info.id))
            .with("turn", turn)
            .with("checkpoint", restored.checkpoint)
            .with_optional("processes_lost", restored.processes_lost.as_ref())
            .once_for(format!("{} {}", info.id, info.epoch))
    }
}
