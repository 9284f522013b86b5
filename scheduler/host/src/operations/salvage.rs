//! Restores a dead sandbox from a checkpoint that lacks chunks. The API calls this.
//!
//! The files that remain become a new checkpoint, in a turn of its own. An ordinary restore follows.

use std::sync::Arc;

use tidepool_proto::api::{RestoreInfo, RestoreRequest, Salvaged};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::{TurnRecord, Verdict};
use tidepool_proto::{CheckpointId, TreeId, TurnNo};
use tidepool_scheduler_core::engine::Urgency;
use tidepool_scheduler_core::incident_book::IncidentBook;
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tidepool_store_client::Commit;

use crate::clock::now_ms;
use crate::engine::Priority;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::key::generate_key;
use crate::operations::checkpoint::find_newest_checkpoint;
use crate::operations::restore::Restore;
use crate::progress::Reporter;
use crate::sandbox::{Sandbox, shorten};
use crate::turn::commit::commit_turn;
use crate::turn::record::build_host_record;

/// The lost paths that the turn's record names, and the most bytes of each.
const RECORDED_PATHS: usize = 6;
const RECORDED_LEN: usize = 80;

/// Restores a sandbox with the files that remain. A whole checkpoint is restored as it is.
pub(crate) async fn salvage_sandbox(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    request: RestoreRequest,
    report: Reporter,
) -> Result<RestoreInfo> {
    let (store, name) = (&host.store, &sandbox.record.name);
    let restore = Restore::new(host, sandbox, report.clone());
    let dead = sandbox.lock_dead().await;
    let (checkpoint, manifest) = match &request.checkpoint {
        Some(which) => store.resolve_checkpoint(sandbox.id, which).await?,
        None => find_newest_checkpoint(host, sandbox).await?,
    };
    if !store.client.is_broken(sandbox.id, checkpoint).await? {
        drop(dead);
        return restore.run(request).await;
    }
    let Some(mut state) = dead else {
        return Err(HostError::conflict(format!(
            "{name} runs, and gets a whole checkpoint by itself; to salvage an older one, first \
             stop it with `tidepool sandbox rm {name}`"
        )));
    };
    report.progress("looking for the files that remain", 0, None);
    let salvaged = commit_remains(host, sandbox, checkpoint, manifest).await;
    let salvaged = salvaged.context(format!("salvaging {name}"))?;
    for lost in &salvaged.lost {
        let (path, replaced_from) = (&lost.path, lost.replaced_from.map(|turn| turn.0));
        tracing::warn!(sandbox = %name, path, replaced_from, "gave up a path that lacks chunks");
    }
    let newest = RestoreRequest {
        checkpoint: None,
        ..request
    };
    let restored = restore.revive(&mut state, &newest).await;
    let restored =
        restored.context("the files are salvaged, and the host's log has the lost ones")?;
    Ok(RestoreInfo {
        salvaged: Some(salvaged),
        ..restored
    })
}

async fn commit_remains(
    host: &Host,
    sandbox: &Sandbox,
    checkpoint: CheckpointId,
    broken: Manifest,
) -> Result<Salvaged> {
    let (store, id) = (&host.store, sandbox.id);
    let newest = store.newest_turn(id).await?;
    let newest = newest.ok_or_else(|| HostError::not_found("it has no turn"))?;
    let earlier = list_predecessors(&broken, &store.manifests(id).await?);
    let upload = sandbox
        .turns(host)
        .begin_upload(&Priority::new(Urgency::Waiting));
    let remains = store.salvage_tree(broken.upper, earlier, &upload).await;
    // If the upload failed, that is why the salvage failed too.
    let (uploaded, remains) = (upload.finish().await?, remains?);
    let salvaged = Salvaged {
        lost: remains.lost,
        lost_turn: newest.rerun().map(|_| newest.turn),
    };

    let mut plan = host.plan_restore(&sandbox.record, broken, true)?;
    let (claims, needs) = (&host.claims, &sandbox.record.needs);
    let assignment = claims.claim_sandbox(id, needs, "salvaged here").await?;
    sandbox.note(LifeEvent::Claimed { assignment });
    let mut book = IncidentBook::restore(&plan.notes.mask, &newest);
    let page = book.write_page(newest.turn.next(), None);
    plan.notes.mask = page.save_mask();
    let manifest = Manifest {
        epoch: store
            .client
            .acquire_sandbox(id, sandbox.assignment())
            .await?,
        turn: newest.turn.next(),
        parent: Some(checkpoint),
        created_ms: host.store_clock.correct_stamp(now_ms()),
        verdict: Verdict::Files,
        upper: remains.tree,
        upper_bytes: remains.bytes,
        spec: store.seal_spec(&store.open_spec(&plan.manifest)?, &plan.notes),
        ..plan.manifest
    };
    let encoded = manifest.encode();
    let mut record = build_record(manifest.turn, Manifest::id_of(&encoded), &salvaged);
    page.add_to(&mut record);
    let (key, sealed) = store.seal_turn(id, &record);
    let commit = Commit {
        sandbox: id,
        epoch: manifest.epoch,
        turn: manifest.turn,
        key,
        record: sealed,
        manifest: Some((record.checkpoint, encoded)),
        session: uploaded.session,
        round: uploaded.sent.round,
        base: Some(checkpoint),
    };
    commit_turn(host, &sandbox.record, commit, &uploaded.names).await?;
    Ok(salvaged)
}

fn build_record(turn: TurnNo, checkpoint: CheckpointId, salvaged: &Salvaged) -> TurnRecord {
    let (key, lost) = (generate_key("salvage"), &salvaged.lost);
    let description = format!("(salvage, lost paths: {})", lost.len());
    let mut record = build_host_record(turn, &key, description, Verdict::Files, checkpoint);
    let first = lost.iter().take(RECORDED_PATHS);
    record.evidence.paths = first.map(|l| shorten(&l.path, RECORDED_LEN)).collect();
    record.evidence.paths_total = lost.len() as u64;
    record
}

/// Lists the uppers before a checkpoint, the newest first. It follows the parents as far as they
/// are kept, which skips the checkpoints that a rollback has undone. `all` is sorted by turn.
fn list_predecessors(of: &Manifest, all: &[(CheckpointId, Manifest)]) -> Vec<(TurnNo, TreeId)> {
    let (mut uppers, mut at) = (Vec::new(), of);
    loop {
        let older = &all[..all.partition_point(|(_, other)| other.turn < at.turn)];
        let parent = older.iter().rfind(|(id, _)| Some(*id) == at.parent);
        let Some((_, next)) = parent.or(older.last()) else {
            return uppers;
        };
        uppers.push((next.turn, next.upper));
        at = next;
    }
}
