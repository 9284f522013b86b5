//! The API of a store node. [`crate::server`] checks the caller's role, then [`Api::answer`]
//! carries out the request.

mod certificates;
pub(crate) mod chunks;
pub(crate) mod events;
mod health;
mod hosts;
mod images;
mod imports;
mod reservations;
mod retention;
pub(crate) mod roles;
mod rows;
mod sandbox_changes;
mod sandboxes;
mod splits;

use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::wire::{self, Request, Response, WireError, request::Op, response};
use tidepool_proto::{DomainId, GroupId, SandboxId};
use tidepool_store_state_machine::{DomainScope, read_domain};
use tokio::sync::Semaphore;

use crate::context::NodeContext;
use crate::maintenance::gc::{self, Collector};
use crate::maintenance::integrity::{Auditor, CheckpointGuard};
use crate::maintenance::scrub::Scrubber;
use crate::maintenance::upkeep::Upkeep;
use crate::membership::caller::{Caller, Role};
use crate::membership::{clocks, cluster, features, join};
use crate::request_error::RequestError;

/// Limit of background tasks that end upload sessions on other nodes.
const MAX_SESSION_END_TASKS: usize = 16;
/// Limit of the nodes that relay one request, even if the client asks for more.
const MAX_RELAYS: u32 = 2;
/// The result of an operation that returns nothing.
const DONE: response::Op = response::Op::Done(response::Done {});

/// The result of one operation.
type OperationResult = Result<response::Op, RequestError>;

/// A response before it is framed.
pub(crate) enum ApiResponse {
    Message(Response),
    /// Chunk bodies, framed without copying them.
    Bodies(Vec<Bytes>),
}

impl From<Response> for ApiResponse {
    fn from(message: Response) -> Self {
        Self::Message(message)
    }
}

impl ApiResponse {
    /// Encodes the response as the pieces of one frame.
    pub(crate) fn into_frame(self) -> Result<Vec<Bytes>, WireError> {
        match self {
            Self::Message(message) => Ok(vec![wire::frame(&message)?]),
            Self::Bodies(bodies) => wire::frame_bodies(bodies),
        }
    }
}

pub(crate) struct Api {
    context: Arc<NodeContext>,
    collector: Arc<Collector>,
    scrubber: Arc<Scrubber>,
    upkeep: Arc<Upkeep>,
    auditor: Arc<Auditor>,
    guard: CheckpointGuard,
    health: Arc<health::HealthBoard>,
    session_end_permits: Arc<Semaphore>,
}

impl Api {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        collector: Arc<Collector>,
        scrubber: Arc<Scrubber>,
        upkeep: Arc<Upkeep>,
        auditor: Arc<Auditor>,
    ) -> Self {
        Self {
            guard: CheckpointGuard::new(context.clone(), auditor.clone()),
            auditor,
            context,
            collector,
            scrubber,
            upkeep,
            health: Arc::default(),
            session_end_permits: Arc::new(Semaphore::new(MAX_SESSION_END_TASKS)),
        }
    }

    /// Carries out a request that [`roles::is_allowed`] accepted. An error becomes an error
    /// response.
    pub(crate) async fn answer(&self, caller: &Caller, request: Request) -> ApiResponse {
        // A client sets `relays` only if it cannot reach the leader and wants this node to relay.
        let relayed = (request.relays > 0).then(|| request.clone());
        let mut answer = self.dispatch(caller, request).await;
        let group = answer.as_ref().err().and_then(|e| e.group_led_elsewhere());
        if let (Some(request), Some(group)) = (relayed, group) {
            answer = self.relay(caller, group, request).await;
        }
        answer.unwrap_or_else(|e| {
            if e.is_local_corruption() {
                self.context.counters.add_corruption();
                tracing::error!(error = %e, "request failed: stored data is damaged");
            }
            e.into_response().into()
        })
    }

    /// Carries out a request of a turn for the host in this process. `None` after any failure.
    pub(crate) async fn answer_own_host(&self, scope: DomainScope, op: Op) -> Option<response::Op> {
        let context = &self.context;
        if context.driver.is_stuck() {
            return None;
        }
        context.counters.add_request();
        let result = match op {
            Op::Pin(r) => chunks::pin_chunks(context, r).await,
            Op::EndSession(r) => chunks::end_session(context, &self.session_end_permits, r).await,
            Op::Commit(r) => sandboxes::commit_turn(context, &self.guard, scope, r).await,
            _ => return None,
        };
        result.ok()
    }

    /// Asks the leader of a group in the place of a client that cannot reach it.
    async fn relay(
        &self,
        caller: &Caller,
        group: GroupId,
        request: Request,
    ) -> Result<ApiResponse, RequestError> {
        let Some(op) = request.op else {
            return Err(RequestError::invalid("the request is empty"));
        };
        // If another node relayed the request, it has already set the client's domain.
        let domain = match caller.role.scope() {
            DomainScope::All if caller.role == Role::Store => request.domain,
            DomainScope::All => String::new(),
            DomainScope::Only(domain) => domain.to_string(),
        };
        let relays = request.relays.min(MAX_RELAYS) - 1;
        let client = &self.context.client;
        let reply = client.relay(group, op, domain, relays).await?;
        Ok(ApiResponse::Message(reply.into()))
    }

    async fn dispatch(
        &self,
        caller: &Caller,
        request: Request,
    ) -> Result<ApiResponse, RequestError> {
        let context = &self.context;
        let Some(op) = request.op else {
            return Err(RequestError::invalid(format!(
                "store node {} does not know this operation; upgrade the node",
                env!("CARGO_PKG_VERSION")
            )));
        };
        // A node that relays a host's request names the host's domain, which then limits it.
        let scope = match caller.role {
            Role::Store if !request.domain.is_empty() => {
                let domain = request.domain.parse();
                DomainScope::Only(domain.map_err(|_| RequestError::invalid("invalid domain"))?)
            }
            _ => caller.role.scope(),
        };
        let result = match op {
            Op::Status(_) => describe_status(context).await,
            Op::Topology(_) => context.run_blocking(cluster::describe_topology).await,
            Op::Features(_) => context.run_blocking(features::describe).await,
            Op::ReadClock(_) => Ok(clocks::describe_clocks(context)),
            Op::Join(r) => join::admit_new_node(context, caller, r).await,
            Op::IssueToken(r) => join::issue_token(context, r).await,
            Op::ChangeNode(r) => cluster::change_node(context, r).await,
            Op::ListCertificates(_) => certificates::list_certificates(context, scope).await,
            Op::RevokeCertificate(r) => certificates::revoke_certificate(context, r).await,
            Op::RenewCertificate(r) => certificates::renew_certificate(context, caller, r).await,
            Op::ListRevocations(r) => certificates::list_revocations(context, r),
            Op::Propose(r) => {
                let command = wire::decode(r.command)?;
                let reply = context.propose_here(GroupId(r.group), command).await?;
                Ok(response::Op::Reply(reply.encode().into()))
            }
            Op::RegisterHost(r) => hosts::register_host(context, scope, r).await,
            Op::RenewLease(r) => hosts::renew_lease(context, scope, r).await,
            Op::WatchAssignments(r) => hosts::watch_assignments(context, scope, r).await,
            Op::PlaceSandboxes(r) => hosts::place_sandboxes(context, scope, r).await,
            Op::Hosts(_) => hosts::list_hosts(context, scope).await,
            Op::ChangeHost(r) => hosts::change_host(context, scope, r).await,
            Op::Assignment(r) => hosts::get_assignment(context, scope, r).await,
            Op::AssignSandbox(r) => hosts::assign_sandbox(context, scope, r).await,
            Op::LeaveSandbox(r) => hosts::leave_sandbox(context, scope, r).await,
            Op::AppendEvents(r) => events::append_events(context, scope, r).await,
            Op::ReadEvents(r) => events::read_events(context, scope, r).await,
            Op::ClaimCursor(r) => events::claim_cursor(context, scope, r).await,
            Op::ExchangeHealth(r) => self.health.exchange_health(context, scope, r).await,
            Op::Pin(r) => chunks::pin_chunks(context, r).await,
            Op::Put(r) => chunks::put_chunks(context, r).await,
            Op::EndSession(r) => chunks::end_session(context, &self.session_end_permits, r).await,
            Op::Get(r) => return Ok(ApiResponse::Bodies(splits::get_bodies(context, r).await?)),
            Op::CreateSandbox(r) => sandboxes::create_sandbox(context, scope, r).await,
            Op::AcquireSandbox(r) => sandboxes::acquire_sandbox(context, scope, r).await,
            Op::UpdateSandboxMeta(r) => sandboxes::update_sandbox_meta(context, scope, r).await,
            Op::RemoveSandbox(r) => sandboxes::remove_sandbox(context, scope, r).await,
            Op::Sandbox(r) => sandboxes::get_sandbox(context, scope, r).await,
            Op::SandboxByName(r) => sandboxes::find_sandbox_by_name(context, scope, r).await,
            Op::Sandboxes(r) => sandboxes::list_sandboxes(context, scope, r).await,
            Op::SandboxChanges(r) => sandbox_changes::read_changes(context, scope, r).await,
            Op::CountSandboxes(r) => sandbox_changes::count_sandboxes(context, scope, r).await,
            Op::HostSandboxes(r) => sandbox_changes::list_of_host(context, scope, r).await,
            Op::Commit(r) => sandboxes::commit_turn(context, &self.guard, scope, r).await,
            Op::CheckCheckpoint(r) => sandboxes::check_checkpoint(&self.guard, scope, r).await,
            Op::ImportSandbox(r) => imports::import_sandbox(context, scope, r).await,
            Op::ImportHistory(r) => imports::import_history(context, scope, r).await,
            Op::Manifest(r) => sandboxes::get_manifest(context, scope, r).await,
            Op::Manifests(r) => sandboxes::list_manifests(context, scope, r).await,
            Op::TurnByNumber(r) => sandboxes::find_turn_by_number(context, scope, r).await,
            Op::TurnByKey(r) => sandboxes::find_turn_by_key(context, scope, r).await,
            Op::Turns(r) => sandboxes::list_turns(context, scope, r).await,
            Op::WriteRow(r) => rows::write_row(context, scope, r).await,
            Op::ReadRows(r) => rows::read_rows(context, scope, r).await,
            Op::ChangeReservations(r) => reservations::change(context, scope, r).await,
            Op::ReadReservations(r) => reservations::read(context, scope, r).await,
            Op::PutImage(r) => images::put_image(context, scope, r).await,
            Op::Image(r) => images::get_image(context, scope, r).await,
            Op::Images(r) => images::list_images(context, scope, r).await,
            Op::ImagePage(r) => images::read_image_page(context, scope, r).await,
            Op::RemoveImage(r) => images::remove_image(context, scope, r).await,
            Op::NameImages(r) => images::name_images(context, scope, r).await,
            Op::GcRoots(r) => gc::read_roots(context, r).await,
            Op::GcLinks(r) => gc::read_links(context, r).await,
            Op::GcOld(r) => gc::read_old_chunks(context, r).await,
            Op::GcRun(r) => self.collector.start(r).await,
            Op::GcStatus(_) => self.collector.report().await,
            Op::Usage(_) => self.collector.report_usage().await,
            Op::HoldChunks(r) => self.collector.hold_chunks(r).await.map(|()| DONE),
            Op::ScrubStart(r) => self.scrubber.start(&r),
            Op::ScrubStatus(_) => self.scrubber.report(),
            Op::Reclaim(r) => self.upkeep.reclaim(r).await,
            Op::Upkeep(_) => self.upkeep.report(self.auditor.list_broken(&scope)).await,
            Op::RemoveCheckpoint(r) => retention::remove_checkpoint(context, scope, r).await,
            Op::MarkStopped(r) => retention::mark_stopped(context, scope, r).await,
            Op::MarkAsleep(r) => retention::mark_asleep(context, scope, r).await,
            Op::NoteUse(r) => retention::note_use(context, scope, r).await,
            Op::ReadRest(r) => retention::read_rest(context, scope, r).await,
            Op::ReadExpiry(r) => retention::read_expiry(context, r).await,
            Op::IsStopped(r) => retention::find_stop(context, scope, r).await,
            Op::KeepCheckpoint(r) => retention::keep_checkpoint(context, r).await,
            Op::Kept(r) => retention::list_kept(context, scope, r).await,
            Op::RemoveCheckpoints(r) => retention::remove_by_rule(context, &self.guard, r).await,
            Op::SetRetentionRules(r) => retention::set_retention_rules(context, r).await,
            Op::RetentionRules(_) => retention::get_retention_rules(context).await,
            Op::LabelSandbox(r) => retention::label_sandbox(context, r).await,
        };
        Ok(ApiResponse::Message(result?.into()))
    }
}

/// Whether the answer may reach [`wire::ANSWER_BYTES`]. The server limits how many it holds at a
/// time.
pub(crate) fn has_long_answer(request: &Request) -> bool {
    matches!(
        request.op,
        Some(
            Op::Get(_)
                | Op::Sandboxes(_)
                | Op::SandboxChanges(_)
                | Op::ImagePage(_)
                | Op::Manifests(_)
                | Op::Turns(_)
                | Op::Images(_)
                | Op::ReadEvents(_)
                | Op::ReadRows(_)
                | Op::GcRoots(_)
                | Op::GcLinks(_)
                | Op::GcOld(_)
        )
    )
}

fn parse_sandbox_id(bytes: &Bytes) -> Result<SandboxId, WireError> {
    Ok(SandboxId(wire::array(bytes, "a sandbox id has 16 bytes")?))
}

/// Returns the domain of a host, or the one that an operator or a node has `named`.
fn choose_domain(scope: &DomainScope, named: &str) -> Result<DomainId, RequestError> {
    match scope {
        DomainScope::Only(own) => Ok(own.clone()),
        DomainScope::All => read_domain(named).map_err(|_| RequestError::invalid("invalid domain")),
    }
}

async fn describe_status(context: &Arc<NodeContext>) -> OperationResult {
    let stats = context.run_blocking(|context| Ok(context.stats())).await?;
    Ok(response::Op::Status(response::Status {
        chunks: stats.chunks,
        chunk_bytes: stats.chunk_bytes,
        ready: stats.ready,
        full: stats.full,
        free_bytes: stats.free_bytes,
        corruptions: stats.corruptions,
        refused: stats.refused,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: context.cluster_id.clone(),
        shards: context.shard_map.shards(),
    }))
}
