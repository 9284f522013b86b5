//! Building a turn's record and manifest from what was captured. Only the list of changed paths may
//! need a request to the store. `commit.rs` is the main caller.

use std::time::Instant;

use tidepool_egress::LedgerMark;
use tidepool_proto::api::PathChange;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::{Conversation, Evidence, ExecResult, TurnRecord, TurnStats, Verdict};
use tidepool_proto::turn_notes::TurnNote;
use tidepool_proto::{CheckpointId, Epoch, TurnNo};
use tidepool_scheduler_core::incident_book::Page;

use crate::backend::capturer::{Capture, MAX_CHANGES};
use crate::clock::now_ms;
use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::sandbox::{RunningSandbox, Sandbox, not_covered, shorten};
use crate::store::checkpoint_notes::CheckpointNotes;
use crate::store::transfer::Sent;
use crate::turn::change::{StateChange, StoredState, compare_states};
use crate::turn::command::FinishedCommand;

/// Paths and processes named in a turn's evidence.
const SAMPLES: usize = 6;
/// Longest path or reason in evidence, in bytes.
const SAMPLE_LEN: usize = 80;
/// Calls to a model that a manifest names.
const MAX_CALLS: usize = 256;
/// Longest reason of a failed dump in a record, in bytes.
const MAX_REASON: usize = 1024;

/// The moment at which a command ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EndOfCommand {
    pub(crate) at: Instant,
    pub(crate) ms: u64,
}

/// A turn that is captured and not committed yet.
pub(crate) struct NewTurn<'a> {
    pub(crate) sandbox: &'a Sandbox,
    pub(crate) running: &'a RunningSandbox,
    pub(crate) epoch: Epoch,
    pub(crate) number: TurnNo,
    pub(crate) previous: Option<&'a (CheckpointId, Manifest)>,
    pub(crate) end: EndOfCommand,
    /// The first journaled answer that the captured state has not seen.
    pub(crate) unseen_from: Option<TurnNo>,
    /// The writes to the outside that the captured state has seen.
    pub(crate) ledger: LedgerMark,
    /// See [`CheckpointNotes::connection`].
    pub(crate) connection: Option<String>,
    /// See [`CheckpointNotes::calls`].
    pub(crate) calls: Vec<u64>,
    /// See [`crate::sandbox::TurnState::untold_divergence`].
    pub(crate) divergence: Option<&'a str>,
    pub(crate) capture: &'a Capture,
    pub(crate) page: &'a Page,
}

/// A manifest with its name.
pub(crate) struct NewCheckpoint {
    pub(crate) id: CheckpointId,
    pub(crate) manifest: Manifest,
    pub(crate) encoded: Vec<u8>,
}

/// Builds the record of a turn that the host takes by itself, without a command or a capture.
pub fn build_host_record(
    turn: TurnNo,
    key: &str,
    description: String,
    verdict: Verdict,
    checkpoint: CheckpointId,
) -> TurnRecord {
    let now = now_ms();
    TurnRecord {
        turn,
        key: key.into(),
        command: description,
        started_ms: now,
        ended_ms: now,
        verdict,
        checkpoint,
        evidence: Evidence::default(),
        stats: TurnStats::default(),
        result: None,
        conversation: Conversation::default(),
    }
}

impl NewTurn<'_> {
    pub(crate) fn compare_with_previous(
        &self,
        host: &HostContext,
        command: &FinishedCommand,
    ) -> Result<StateChange> {
        let (capture, previous) = (self.capture, self.previous.map(|(_, manifest)| manifest));
        let captured = capture.files.as_ref();
        let files = captured.map(|files| (files.tree, files.bytes));
        let (upper, upper_bytes) = files
            .or(previous.map(|manifest| (manifest.upper, manifest.upper_bytes)))
            .ok_or_else(|| HostError::failed("there is no file tree to commit"))?;
        let notes = previous.map(|m| host.store.open_notes(m)).transpose()?;
        let before = previous.zip(notes.as_ref());
        let before = before.map(|(manifest, notes)| StoredState {
            upper: manifest.upper,
            upper_bytes: manifest.upper_bytes,
            processes: manifest.processes.as_ref(),
            lacks_processes: notes.lacks_processes.is_some(),
        });
        let now = StoredState {
            upper,
            upper_bytes,
            processes: capture.processes.as_ref(),
            lacks_processes: capture.lacks_processes.is_some(),
        };
        let ignorable = captured.and_then(|files| files.ignorable.as_ref());
        let has_new_notes = notes
            .is_some_and(|own| own.ledger != self.ledger || self.page.needs_checkpoint(&own.mask));
        let has_new_notes = has_new_notes || command.is_agent;
        Ok(compare_states(before, now, ignorable, has_new_notes))
    }

    /// Lists the paths that changed since the previous checkpoint.
    pub(crate) async fn list_changed_paths(
        &self,
        host: &HostContext,
        change: &StateChange,
    ) -> Vec<PathChange> {
        let Some(files) = self
            .capture
            .files
            .as_ref()
            .filter(|_| change.ignorable.is_none())
        else {
            return Vec::new();
        };
        match (&files.changes, self.previous) {
            (Some(changes), _) => changes.clone(),
            // Too many paths changed, or a restart, restore or failed turn lost the tree index.
            // Compare the stored trees instead.
            (None, Some((_, before))) if change.verdict.files() => {
                let found = host
                    .store
                    .compare(before.upper, change.upper, MAX_CHANGES)
                    .await;
                found.map(|d| d.changes).unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }

    /// Builds the checkpoint of the new state. Returns `None` if the previous checkpoint stays.
    pub(crate) fn build_checkpoint(
        &self,
        host: &HostContext,
        command: &FinishedCommand,
        change: &StateChange,
    ) -> Option<NewCheckpoint> {
        if !change.needs_checkpoint {
            return None;
        }
        let (record, local) = (&self.sandbox.record, &self.running.local);
        let manifest = Manifest {
            sandbox: self.sandbox.id,
            epoch: self.epoch,
            turn: self.number,
            parent: self.previous.map(|(id, _)| *id),
            created_ms: host.store_clock.correct_stamp(self.end.ms),
            verdict: change.verdict,
            domain: record.domain.clone(),
            image_name: record.image_name.clone(),
            image: record.image,
            upper: change.upper,
            processes: self.capture.processes.clone(),
            spec: host
                .store
                .seal_spec(&local.spec, &self.build_notes(host, command)),
            init_nonce: local.init_nonce,
            upper_bytes: change.upper_bytes,
        };
        let encoded = manifest.encode();
        Some(NewCheckpoint {
            id: Manifest::id_of(&encoded),
            manifest,
            encoded,
        })
    }

    fn build_notes(&self, host: &HostContext, command: &FinishedCommand) -> CheckpointNotes {
        let capture = self.capture;
        let backend = host.backends.choose(&self.running.local.spec).ok();
        let xsave_bytes = backend.and_then(|backend| backend.xsave_bytes());
        let earlier = self
            .previous
            .and_then(|(_, own)| host.store.open_notes(own).ok());
        CheckpointNotes {
            ended: earlier.unwrap_or_default().ended.with(command.name),
            xsave_bytes: capture.processes.as_ref().and(xsave_bytes),
            beside_tree: capture.beside_tree.clone(),
            lacks_processes: (capture.lacks_processes.as_ref()).map(|why| shorten(why, MAX_REASON)),
            drops_memory: command.drops_memory,
            mask: self.page.save_mask(),
            connection: self.find_saved_connection(host),
            calls: self.list_saved_calls(host),
            open_jobs: self.running.jobs.list_unresumable(),
            names: (self.running.egress.iter())
                .flat_map(|egress| egress.proxy.list_known_names())
                .collect(),
            paused: self.running.local.paused,
            ledger: self.ledger.clone(),
        }
    }

    /// A kept process image may have a connection that the living processes have closed since.
    fn find_saved_connection(&self, host: &HostContext) -> Option<String> {
        self.capture.processes.as_ref()?;
        let of_kept_image = || {
            let (_, previous) = self.previous.filter(|_| !self.capture.dumped)?;
            host.store.open_notes(previous).ok()?.connection
        };
        self.connection.clone().or_else(of_kept_image)
    }

    /// A kept process image has the calls of the checkpoint that dumped it.
    fn list_saved_calls(&self, host: &HostContext) -> Vec<u64> {
        let calls = match self.previous {
            _ if self.capture.processes.is_none() => Vec::new(),
            Some((_, kept)) if !self.capture.dumped && self.running.proxy.is_some() => {
                host.store.open_notes(kept).unwrap_or_default().calls
            }
            _ => self.calls.clone(),
        };
        Vec::from_iter(calls.into_iter().take(MAX_CALLS))
    }

    pub(crate) fn build_record(
        &self,
        command: &FinishedCommand,
        result: Option<ExecResult>,
        change: &StateChange,
        paths: &[PathChange],
        checkpoint: &Option<NewCheckpoint>,
        sent: Sent,
    ) -> Result<TurnRecord> {
        let id = match (checkpoint, self.previous) {
            (Some(new), _) => new.id,
            (None, Some((id, _))) => *id,
            (None, None) => return Err(HostError::failed("a first turn without a checkpoint")),
        };
        let manifest_bytes = checkpoint.as_ref().map_or(0, |c| c.encoded.len() as u64);
        let uncovered = not_covered(&self.sandbox.record);
        let mut evidence = build_evidence(self.capture, paths, change, uncovered);
        let divergence = self.divergence.map(Evidence::describe_divergence);
        evidence.not_covered.extend(divergence);
        if let Some(ledger) = self.running.ledger().filter(|_| result.is_some()) {
            evidence.add_egress(&ledger.notes.list_untold());
        }
        self.add_notes(command, &mut evidence);
        if let (None, Some((_, saved))) = (checkpoint, self.previous) {
            evidence.add_epoch(self.epoch, saved.epoch);
        }
        let mut record = TurnRecord {
            turn: self.number,
            key: command.key.clone(),
            command: command.command.clone(),
            started_ms: command.started_ms,
            ended_ms: self.end.ms,
            verdict: change.verdict,
            checkpoint: id,
            evidence,
            stats: self.measure(change, sent, manifest_bytes),
            result,
            conversation: Conversation {
                unseen_from: self.unseen_from,
                answer: None,
            },
        };
        self.page.add_to(&mut record);
        (self.sandbox.lost_time.lock()).add_to(&mut record.evidence, record.ended_ms);
        Ok(record)
    }

    fn add_notes(&self, command: &FinishedCommand, evidence: &mut Evidence) {
        if let Some(output) = &command.output {
            output.order.add_to(evidence);
        }
        if command.is_last {
            evidence.add_note(&TurnNote::LastOfInstance);
        }
        if let Some(digest) = &command.content {
            evidence.add_note(&TurnNote::Content(digest.clone()));
        }
    }

    fn measure(&self, change: &StateChange, sent: Sent, manifest_bytes: u64) -> TurnStats {
        let capture = self.capture;
        let process_bytes = capture.processes.as_ref().map_or(0, |p| p.bytes);
        let read_bytes = capture.files.as_ref().map_or(0, |f| f.read_bytes);
        TurnStats {
            captured_bytes: read_bytes + if capture.dumped { process_bytes } else { 0 },
            sent_bytes: sent.bytes + manifest_bytes,
            sent_chunks: sent.chunks,
            full_bytes: change.upper_bytes + process_bytes,
            frozen_us: capture.frozen_for.as_micros() as u64,
            // The time since the command ended. The commit that stores this number is not in it.
            exposed_us: self.end.at.elapsed().as_micros() as u64,
            observed_us: (capture.observed_at - self.end.at).as_micros() as u64,
            captured_us: (capture.captured_at - self.end.at).as_micros() as u64,
        }
    }
}

/// Builds the evidence that the turn's record keeps: bounded samples of what was seen.
fn build_evidence(
    capture: &Capture,
    paths: &[PathChange],
    change: &StateChange,
    mut not_covered: Vec<String>,
) -> Evidence {
    not_covered.extend_from_slice(&capture.not_covered);
    let paths: Vec<String> = paths.iter().map(|c| c.path.clone()).collect();
    let lack = capture.lacks_processes.as_deref();
    let lack = lack.map(|why| Evidence::describe_lack_of_processes(&shorten(why, MAX_REASON)));
    Evidence {
        paths: sample(&paths),
        paths_total: paths.len() as u64,
        processes: sample(&capture.happened),
        processes_total: capture.happened.len() as u64,
        reasons: sample(&list_reasons(capture, change)),
        not_covered: lack.into_iter().chain(sample(&not_covered)).collect(),
    }
}

fn sample(list: &[String]) -> Vec<String> {
    let first = list.iter().take(SAMPLES);
    first.map(|text| shorten(text, SAMPLE_LEN)).collect()
}

fn list_reasons(capture: &Capture, change: &StateChange) -> Vec<String> {
    let mut reasons = Vec::new();
    // The record of a Clean turn stays small: it says only which changes were passed over.
    if change.verdict != Verdict::Clean {
        reasons.extend(capture.reasons.iter().cloned());
        reasons.dedup();
    }
    let Some(ignorable) = &change.ignorable else {
        return reasons;
    };
    if ignorable.ignored_total > 0 {
        let paths = ignorable.ignored.join(", ");
        let total = ignorable.ignored_total;
        reasons.push(format!("ignored changes ({total}): {paths}"));
    }
    reasons
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evidence_is_bounded_and_still_counts_all_and_names_lost_processes() {
        let (many, now) = (vec!["é".repeat(SAMPLE_LEN); 100], Instant::now());
        let capture = Capture {
            files: None,
            processes: None,
            lacks_processes: Some("a debugger traces one".into()),
            dumped: false,
            kept_dump_at: None,
            observed_at: now,
            captured_at: now,
            frozen_for: Default::default(),
            reasons: vec!["first checkpoint".into(); 2],
            happened: many.clone(),
            not_covered: many,
            connections: Vec::new(),
            beside_tree: Vec::new(),
        };
        let state = StoredState {
            upper: tidepool_proto::TreeId([1; 32]),
            upper_bytes: 0,
            processes: None,
            lacks_processes: true,
        };
        let build = |previous| {
            let change = compare_states(previous, state, None, false);
            build_evidence(&capture, &[], &change, Vec::new())
        };
        let first = build(None);
        assert_eq!(
            (first.processes.len(), first.processes_total),
            (SAMPLES, 100)
        );
        assert!(first.processes.iter().all(|text| text.len() <= SAMPLE_LEN));
        assert!(first.not_covered[0].contains("a debugger traces one"));
        assert_eq!(first.reasons, ["first checkpoint"]);
        assert!(
            build(Some(state)).reasons.is_empty(),
            "a clean turn has none"
        );
    }
}
