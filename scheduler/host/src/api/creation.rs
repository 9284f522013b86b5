//! Carries out a request for a new sandbox, here or on the host that fits it better.
//! `sandboxes.rs` has its routes.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName};
use axum::response::Response;
use http_body_util::BodyExt;
use tidepool_host_client::{ACTOR, FORWARDED, calls};
use tidepool_proto::api::{CreateSandbox, SandboxInfo};
use tidepool_proto::hosts::MAX_REASON;
use tidepool_proto::placement::Placement;
use tokio_util::sync::CancellationToken;

use super::actor::Actor;
use super::labels::OperatorClient;
use super::responses::stream_work;
use crate::cluster::entrypoint;
use crate::cluster::search::{Search, ask_chosen};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::key::checked_key;
use crate::operations::{create, groups};
use crate::progress::Reporter;
use crate::sandbox::shorten;

/// Tells a host why another one has chosen it for a creation.
const PLACEMENT: HeaderName = HeaderName::from_static("tidepool-placement");

struct Creation {
    host: Arc<Host>,
    actor: Actor,
    request: CreateSandbox,
    report: Reporter,
}

/// Responds with the progress and the result of a creation.
pub(super) fn respond(
    host: Arc<Host>,
    actor: Actor,
    operator: OperatorClient,
    headers: &HeaderMap,
    request: CreateSandbox,
) -> Response {
    let chosen_for = (headers.get(PLACEMENT)).filter(|_| headers.contains_key(FORWARDED));
    let why = chosen_for.map(|why| shorten(why.to_str().unwrap_or(""), MAX_REASON));
    let client_left = CancellationToken::new();
    let listening = client_left.clone().drop_guard();
    let response = stream_work(|report| async move {
        let creation = Creation {
            host: host.clone(),
            actor: actor.clone(),
            request,
            report,
        };
        let mut info = match why {
            Some(why) => creation.create_here(&why).await?,
            None => creation.create_anywhere(&client_left).await?,
        };
        operator.vouch_for_labels(&host, &actor, &mut info).await?;
        Ok(info)
    });
    let hold = move |error| {
        let _held = &listening;
        error
    };
    response.map(|body| Body::new(body.map_err(hold)))
}

impl Creation {
    /// No further try begins once the client has left.
    async fn create_anywhere(mut self, client_left: &CancellationToken) -> Result<SandboxInfo> {
        create::check_sandbox_name(&self.request.name)?;
        groups::plan::check_request(&self.request)?;
        let host = self.host.clone();
        let mut search = Search::for_creation(&host, &mut self.request).await?;
        loop {
            let turn = search.wait_for_turn(&self.request.name, &self.report);
            if client_left.run_until_cancelled(turn).await.is_none() {
                return Err(HostError::failed("the client is gone"));
            }
            let (target, why) = (search.choose_next().await, search.explain_choice());
            let created = match target {
                None => self.create_here(&why).await,
                Some(target) => self.create_there(&target, &why).await,
            };
            let Err(error) = created else { return created };
            search.note_failure(error, &self.report).await?;
        }
    }

    async fn create_here(&self, why: &str) -> Result<SandboxInfo> {
        let (host, request, report) = (&self.host, &self.request, &self.report);
        for mount in &request.mounts {
            self.actor.check_path(&host.config, &mount.source)?;
        }
        let command = entrypoint::find_entrypoint(host, request, report).await?;
        let info = create::create_sandbox(host, request.clone(), why, report.clone()).await?;
        host.events.record(self.actor.created(&info)).await;
        match command {
            Some(command) => entrypoint::start_entrypoint(host.clone(), &info, command).await,
            None => Ok(info),
        }
    }

    async fn create_there(&mut self, target: &Placement, why: &str) -> Result<SandboxInfo> {
        let (images, request) = (&self.host.images, &self.request);
        // The other host may lack this one's registries and accounts.
        let mut names = match &request.group {
            Some(group) => Vec::from_iter(group.services.iter().map(|service| &service.image)),
            None => vec![&request.image],
        };
        names.extend(request.image_mounts.iter().map(|mount| &mount.image));
        for name in names {
            if images.find_image(name).await.is_err() {
                // A team that may store no more must not pull.
                create::admit_to_team(&self.host, &request.name).await?;
                images.obtain_image(name, &self.report).await?;
            }
        }
        // With a key, the next host finds a sandbox whose response was lost.
        self.request.key = checked_key(self.request.key.clone(), "create")?;
        let headers = [(ACTOR, self.actor.name.as_str()), (PLACEMENT, why)];
        let call = calls::create_sandbox(&self.request);
        ask_chosen(&self.host, target, call, &headers, &self.report).await
    }
}
