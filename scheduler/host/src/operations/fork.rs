//! Forks: new sandboxes from checkpoints of others. The API and `cluster/forks.rs` call this.

use std::sync::Arc;
use std::time::Instant;

use tidepool_proto::api::teams::TeamSettings;
use tidepool_proto::api::*;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::placement::{Demand, derive_ticket};
use tidepool_proto::teams::strip_team;
use tidepool_proto::{CheckpointId, ErrorKind, GcRound, SandboxId, TurnNo, needs};
use tidepool_runtime::SandboxSpec;
use tidepool_scheduler_core::incident_book::{IncidentBook, Page};
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tidepool_store_client::Commit;

use crate::backend::Staged;
use crate::backend::abilities::check_parts;
use crate::clock::now_ms;
use crate::egress::model_servers::ModelGrants;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::ready::entry::Claim;
use crate::host::ready::order::{Order, Purpose, Source};
use crate::host::sandbox_ref::SandboxRef;
use crate::operations::checkpoint::take_newest_checkpoint;
use crate::operations::create::{
    admit_new, admit_to_team, check_sandbox_name, join_team, register_name, register_sandbox,
};
use crate::operations::egress::{inherit_ledger, inherit_policy, list_writes_after};
use crate::operations::groups::start_order::finish_restore;
use crate::operations::isolation::{add_need, choose_isolation};
use crate::operations::lifecycle::discard_sandbox;
use crate::operations::lifetimes::inherit_lifetime;
use crate::operations::lineage::extend_lineage;
use crate::operations::own_size::{is_own_size_default, note_missed_default};
use crate::operations::reboot::note_due_start;
use crate::operations::repeated::{
    describe_complete, describe_repeated, find_made, verify_repeated,
};
use crate::operations::restore::incidents::describe_lost_processes;
use crate::operations::uses::note_use;
use crate::operations::verification::verify_checkpoint;
use crate::progress::Reporter;
use crate::sandbox::limits::{check_cpu_shares, read_limits, set_limits};
use crate::sandbox::main_command::{RestoreKind, follow_restore};
use crate::sandbox::origin::Origin;
use crate::sandbox::record::SandboxRecord;
use crate::sandbox::restore_plan::RestorePlan;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::checkpoint_notes::CheckpointNotes;
use crate::store::transfer::PIN_AGAIN;
use crate::turn::record::build_host_record;

/// The first turn of a fork.
const FIRST_TURN: TurnNo = TurnNo(1);

/// The way in which a fork was asked for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Company {
    Single,
    /// The forks of one request are no series: nothing says that more will follow.
    Batch,
}

/// Makes a new sandbox from a checkpoint of another.
pub(crate) async fn fork_sandbox(
    host: &Host,
    which: &SandboxRef,
    request: ForkRequest,
    company: Company,
    report: Reporter,
) -> Result<RestoreInfo> {
    let since = Instant::now();
    check_sandbox_name(&request.name)?;
    // The parent may run on another host and be unknown here.
    let parent = host.sandboxes.resolve(which).await?;
    let team = admit_to_team(host, &request.name).await?;
    note_use(host, parent.id).await?;
    parent.wait_for_deferred_checkpoint().await;
    // `Origin` recognizes a repeated request. It omits the checkpoint, which may be newer then.
    let origin = Origin::of(&request.key, &(parent.id, &request.name))?;
    let (checkpoint, manifest) = match &request.checkpoint {
        Some(which) => host.store.resolve_checkpoint(parent.id, which).await?,
        None => take_newest_checkpoint(host, &parent, &report).await?,
    };
    let (RestorePlan { manifest, notes }, mut record) =
        prepare_fork(host, &parent, manifest, &request, team.as_ref()).await?;
    (record.origin, record.forked_from) = (origin.clone(), Some(checkpoint));
    let source = Source {
        sandbox: parent.id,
        checkpoint,
        purpose: Purpose::Fork,
    };
    let order = Order::new(host, source, &record, &manifest).ok();
    let order = order.filter(|_| !request.stopped && !request.verify);
    let (mut _promise, mut ready) = (None, None);
    let registered = if request.stopped {
        register_name(host, SandboxId(rand::random()), record, "forked here").await
    } else {
        let demand = describe_fork(host, &parent, &manifest, &request.name);
        _promise = admit_new(host, &request.name, &demand).await?;
        if let Some(order) = &order {
            ready = host.ready.claim(order).await;
        }
        let id = (ready.as_ref()).map_or_else(|| SandboxId(rand::random()), |own| own.0.id());
        register_sandbox(host, id, record, "forked here").await
    };
    let fork = match registered {
        Ok(fork) => fork,
        Err(e) => {
            if let Some((claim, _)) = ready {
                host.ready.order_again(&claim, &parent);
            }
            // The name may be taken by an earlier try of this request. Otherwise this fails.
            let made = find_made(host, &request.name, origin.as_ref(), e).await?;
            let info = describe_complete(host, &made).await?;
            let first = host.store.read_turns(made.id, FIRST_TURN, 1).await?.pop();
            let first = first
                .map(|turn| turn.record)
                .filter(|turn| turn.turn == FIRST_TURN);
            let mut info = describe_repeated(info, first.as_ref(), since)?;
            if request.verify {
                verify_repeated(host, &mut info, request.files_only, &report).await?;
            }
            return Ok(info);
        }
    };
    let ready_for_ms = ready.as_ref().map(|(claim, _)| claim.waited_ms);
    let claim = ready.as_ref().map(|(claim, _)| claim);
    let counted_wait = claim.and_then(Claim::find_counted_wait);
    let mut book = open_book(&notes, &request, claim);
    let (page, incidents) = (book.write_page(FIRST_TURN, None), book.list_unreported());
    // From now on, the end of the fork removes the instance.
    let ready = ready.map(|(claim, instance)| {
        claim.keep();
        instance
    });
    let mut state = fork.lock_turn_state().await;
    // The fork gets a copy of the parent's manifest under its own id, so that it can be restored
    // without the parent.
    let manifest = Manifest {
        sandbox: fork.id,
        epoch: state.epoch,
        turn: FIRST_TURN,
        parent: Some(checkpoint),
        created_ms: host.store_clock.correct_stamp(now_ms()),
        ..manifest
    };
    let processes = manifest.processes.as_ref().filter(|_| !request.stopped);
    let processes_restored = processes.map_or(0, |p| p.count);
    let started = async {
        inherit_ledger(host, &parent, &notes.ledger, (fork.id, state.epoch)).await?;
        let mut verified_bytes = 0;
        if request.verify {
            verified_bytes = verify_checkpoint(&host.store, &manifest, &report).await?;
        }
        let committed = commit_fork(host, &parent, checkpoint, &manifest, &page);
        if request.stopped {
            committed.await?;
            shelve_fork(host, &fork, &mut state, manifest).await?;
            return Ok((verified_bytes, request.verify));
        }
        // The commit makes the fork exist, so it has to start even if this host ends right after.
        note_due_start(host, fork.id, state.epoch)?;
        let (committed, staged) = match ready {
            Some(instance) => (committed.await, Ok(instance)),
            None => tokio::join!(committed, host.stage(fork.id, &manifest, None, &report)),
        };
        committed?;
        let mut staged = staged?;
        if request.verify {
            staged.fetch_all_files().await?;
        }
        let fetched = (
            verified_bytes + staged.fetched_bytes(),
            staged.has_all_files()?,
        );
        start_fork(host, &fork, &mut state, (manifest, staged, book), &report).await?;
        Ok::<_, HostError>(fetched)
    };
    let (fetched_bytes, contents_verified) = match started.await {
        Ok(fetched) => fetched,
        Err(e) => {
            discard_sandbox(host, &fork, &mut state).await;
            drop(state);
            let e = host.start_trials.explain_failure(e).await;
            return Err(e.context(format!("forking {}", parent.record.name)));
        }
    };
    if let Some(running) = state.running.as_ref().filter(|_| notes.paused) {
        running.forget_freezes().await;
    }
    fork.log_incidents(host, &incidents);
    if let Some((running, ms)) = state.running.as_ref().zip(counted_wait) {
        running.count_pause(ms).await;
    }
    if let Some(order) = order.filter(|_| company == Company::Single) {
        host.ready.expect_more(&order, &parent);
    }
    let info = host.sandboxes.describe(&fork);
    Ok(RestoreInfo {
        checkpoint: info.checkpoint.unwrap_or(checkpoint),
        sandbox: info,
        turn: FIRST_TURN,
        verified: true,
        contents_verified: Some(contents_verified),
        processes_restored,
        processes_lost: notes.lacks_processes,
        fetched_bytes,
        ready_for_ms,
        masked: incidents.is_masked(),
        incidents,
        salvaged: None,
        writes_not_undone: list_writes_after(&fork, &notes.ledger),
        fetch_ms: 0,
        duration_ms: since.elapsed().as_millis() as u64,
    })
}

/// Opens the book with which a fork begins.
fn open_book(
    notes: &CheckpointNotes,
    request: &ForkRequest,
    claim: Option<&Claim>,
) -> IncidentBook {
    let is_loss_wanted = request.files_only || notes.drops_memory;
    let loss = describe_lost_processes(notes).filter(|_| !is_loss_wanted);
    let jump = claim.and_then(Claim::describe_clock_jump);
    let mut book = IncidentBook::branch(&notes.mask, FIRST_TURN);
    book.note_all(loss.into_iter().chain(jump).collect());
    book
}

/// Describes the start of a fork whose request has no options.
pub(crate) async fn order_plain_fork(
    host: &Host,
    parent: &Sandbox,
    source: Source,
    manifest: Manifest,
) -> Result<Order> {
    let request = ForkRequest {
        name: parent.record.name.clone(),
        annotation: parent.record.annotation.clone(),
        ..ForkRequest::default()
    };
    let team = admit_to_team(host, &request.name).await?;
    let (plan, record) = prepare_fork(host, parent, manifest, &request, team.as_ref()).await?;
    Order::new(host, source, &record, &plan.manifest)
}

/// Plans the restore of a fork and builds its record. Nothing changes yet.
async fn prepare_fork(
    host: &Host,
    parent: &Sandbox,
    manifest: Manifest,
    request: &ForkRequest,
    team: Option<&TeamSettings>,
) -> Result<(RestorePlan, SandboxRecord)> {
    // Another host may have resized the parent.
    parent.in_store(&host.store).load_record().await?;
    let plan = plan_fork(host, parent, manifest, request, team)?;
    let mut record = build_record(host, parent, &plan.manifest, request)?;
    // A stopped fork is to keep its checkpoint, whatever becomes of its parent.
    if !request.stopped {
        record.lifetime = inherit_lifetime(parent);
    }
    let volumes = record.volumes.iter().map(|volume| volume.access);
    check_parts(&record.name, &record.spec, volumes)?;
    join_team(&mut record, team);
    note_missed_default(&mut record, is_own_size_default(host, team));
    add_need(host, &mut record)?;
    ModelGrants::new(host, team).complete_record(&mut record);
    inherit_policy(host, parent, request, &mut record).await?;
    Ok((plan, record))
}

/// Describes the fork `name`, which begins with a checkpoint of its parent.
pub(crate) fn describe_fork(
    host: &Host,
    parent: &Sandbox,
    manifest: &Manifest,
    name: &str,
) -> Demand {
    Demand {
        ticket: derive_ticket(name.as_bytes()),
        is_new: true,
        ..host.describe_stored(parent, manifest)
    }
}

/// Makes a checkpoint of the parent fit the fork.
fn plan_fork(
    host: &Host,
    parent: &Sandbox,
    manifest: Manifest,
    request: &ForkRequest,
    team: Option<&TeamSettings>,
) -> Result<RestorePlan> {
    let isolation = request.isolation.unwrap_or(parent.record.spec.isolation);
    let crosses = choose_isolation(host, Some(isolation), team)? != parent.record.spec.isolation;
    if crosses && !request.files_only {
        return Err(HostError::invalid(
            "a fork with another isolation takes only files; add --files-only",
        ));
    }
    // Files need no accelerator.
    let mut source = parent.present_record();
    if request.files_only && request.isolation.is_some() {
        source.needs.retain(|need| !needs::is_of_vms(need));
    }
    let mut plan = host.plan_restore(&source, manifest, request.files_only)?;
    if crosses || plan.notes.lacks_processes.is_some() {
        let mut spec = SandboxSpec {
            isolation,
            ..host.store.open_spec(&plan.manifest)?
        };
        if crosses {
            spec = host.limits.complete(spec, plan.manifest.upper_bytes);
            spec.validate()?;
        }
        // The notes tell of processes and commands that the fork never had.
        let page = open_book(&plan.notes, request, None).write_page(FIRST_TURN, None);
        let kept = CheckpointNotes {
            ledger: plan.notes.ledger.clone(),
            ended: plan.notes.ended.clone(),
            mask: page.save_mask(),
            ..CheckpointNotes::default()
        };
        plan.manifest.spec = host.store.seal_spec(&spec, &kept);
    }
    Ok(plan)
}

/// Builds the record of a fork from that of its parent, and from the checkpoint that it begins at.
fn build_record(
    host: &Host,
    parent: &Sandbox,
    manifest: &Manifest,
    request: &ForkRequest,
) -> Result<SandboxRecord> {
    let spec = SandboxSpec {
        hostname: strip_team(&request.name).to_owned(),
        ..host.store.open_spec(manifest)?
    };
    let cpu_millis = request.cpu_millis.or(parent.settings.limits().cpu_millis);
    if request.cpu_millis.is_some() {
        check_cpu_shares(&spec, cpu_millis)?;
        SandboxSpec {
            cpu_millis,
            ..spec.clone()
        }
        .validate()?;
    }
    let mut record = SandboxRecord {
        name: request.name.clone(),
        image_name: manifest.image_name.clone(),
        image: manifest.image,
        domain: parent.record.domain.clone(),
        spec: host.limits.complete(spec, manifest.upper_bytes),
        ignore: parent.record.ignore.clone(),
        agent: parent.record.agent.clone(),
        model_urls: parent.record.model_urls.clone(),
        model_at: parent.record.model_at.clone(),
        has_default_models: parent.record.has_default_models,
        refuses_default_models: parent.record.refuses_default_models,
        host_size_cause: parent.record.host_size_cause,
        accept_older: parent.record.accept_older,
        accept_files: parent.record.accept_files,
        require_processes: parent.record.require_processes,
        durability: parent.record.durability,
        skip_untouched_servers: parent.record.skip_untouched_servers,
        annotation: request.annotation.clone(),
        origin: None,
        init_nonce: manifest.init_nonce,
        created_ms: now_ms(),
        lineage: extend_lineage(parent, manifest.turn),
        forked_from: None,
        unsealed_turns: None,
        pause: None,
        unsaved: None,
        asleep_since_ms: None,
        is_sleep_unasked: false,
        owner: None,
        sleep_after_s: parent.record.sleep_after_s,
        lifetime: None,
        has_expired: false,
        main_command: (parent.settings.main_command()).map(|main| MainCommand {
            removes_sandbox: false,
            ..main
        }),
        labels: parent.record.labels.clone(),
        needs: parent.present_record().needs,
        volumes: parent.record.list_volumes_of_fork(),
        egress: None,
        // Other fields may tell of the parent's own state.
        unknown: parent.record.unknown.select_within("spec"),
    };
    let limits = SandboxLimits {
        cpu_millis,
        ..read_limits(&record.spec)
    };
    set_limits(&mut record.spec, limits);
    Ok(record)
}

/// Commits a fork's first checkpoint. Its chunks are those of the parent's checkpoint, so the
/// commit is based on a round in which the parent's checkpoint exists.
async fn commit_fork(
    host: &Host,
    parent: &Sandbox,
    checkpoint: CheckpointId,
    manifest: &Manifest,
    page: &Page,
) -> Result<()> {
    let encoded = manifest.encode();
    let id = Manifest::id_of(&encoded);
    let description = format!("(fork of {} at {})", parent.record.name, checkpoint.short());
    let mut record = build_host_record(FIRST_TURN, "fork", description, manifest.verdict, id);
    page.add_to(&mut record);
    record.stats.sent_bytes = encoded.len() as u64;
    let (key, sealed) = host.store.seal_turn(manifest.sandbox, &record);
    let mut commit = Commit {
        sandbox: manifest.sandbox,
        epoch: manifest.epoch,
        turn: FIRST_TURN,
        key,
        record: sealed,
        manifest: Some((id, encoded)),
        session: None,
        // The loop below sets the round for each try.
        round: GcRound::NONE,
        base: None,
    };
    let client = &host.store.client;
    for _ in 0..PIN_AGAIN {
        commit.round = client.manifest_at(parent.id, checkpoint).await?.1;
        match client.commit(commit.clone()).await {
            Err(e) if e.upload_again() => {
                tracing::info!(error = %e, "a collection began during a fork, committing again");
            }
            other => return Ok(other?),
        }
    }
    Err(HostError::new(
        ErrorKind::Unavailable,
        format!("{PIN_AGAIN} chunk collections in a row interrupted the fork; try again"),
    ))
}

/// Leaves a fork with its committed checkpoint, to be restored or forked later.
async fn shelve_fork(
    host: &Host,
    fork: &Sandbox,
    state: &mut TurnState,
    manifest: Manifest,
) -> Result<()> {
    host.claims.stop_assignment(fork.id).await?;
    state.turn = FIRST_TURN;
    state.previous = Some((Manifest::id_of(&manifest.encode()), manifest));
    fork.advance(state, LifeEvent::Ended);
    Ok(())
}

/// Starts a fork from its committed checkpoint.
async fn start_fork(
    host: &Host,
    fork: &Arc<Sandbox>,
    state: &mut TurnState,
    (manifest, staged, book): (Manifest, Box<dyn Staged>, IncidentBook),
    report: &Reporter,
) -> Result<()> {
    state.turn = FIRST_TURN;
    let running =
        host.launcher
            .start_staged(fork, state.epoch, &manifest, (staged, None, book), report);
    let running = running.await?;
    finish_restore(host, fork, &running).await;
    state.running = Some(running);
    state.previous = Some((Manifest::id_of(&manifest.encode()), manifest));
    follow_restore(host, fork, state, RestoreKind::Fork).await;
    host.publish_running(fork, state).await;
    Ok(())
}
