//! Verifies all stored bodies at a limited speed, and repairs damaged ones from other nodes.
//!
//! A pass first reads every stored body, and then looks for chunk rows without a body. Damaged and
//! missing bodies are fetched from other nodes. Without a good copy, a chunk is quarantined: it
//! counts as missing, also after a restart, until an upload or a later pass brings a good copy.
//!
//! A pass also deletes old orphans, which are bodies without a row. See
//! `docs/design/21-deleting-bodies.md`.
//!
//! Last, it audits the checkpoints for missing chunks.
//!
//! An operator starts a pass through the API, and `upkeep` when one is due. A chunk's *row* is its
//! record in its shard's state.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

pub use tidepool_proto::api::store::ScrubReport;
use tidepool_proto::body::check;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{ChunkName, ErrorKind, GroupId};
use tidepool_store_state_machine::keys;
use tokio::sync::Notify;

use crate::context::NodeContext;
use crate::maintenance::integrity::Auditor;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;
use crate::storage::bodies::{BodyLocation, Page, PeerBodies};
use crate::storage::db::DbError;

/// Default speed, in bytes per second.
const DEFAULT_SPEED: u64 = 32 << 20;
/// Number of names in a page.
const PAGE: usize = 1024;
/// Bytes verified between two pauses.
const STEP_BYTES: u64 = 1 << 20;
/// Number of chunk rows checked together.
const MAX_ROWS: usize = 4096;
/// Default time from the pass that first sees an orphan until a later pass may delete it.
pub(super) const ORPHAN_GRACE: Duration = Duration::from_secs(600);
/// Limit of the orphans that are remembered between passes.
const MAX_ORPHANS: usize = 1 << 16;
/// Limit of the names in a report.
const MAX_REPORTED_NAMES: usize = 32;

/// Runs scrub passes on request.
pub(crate) struct Scrubber {
    context: Arc<NodeContext>,
    peers: Arc<dyn PeerBodies>,
    auditor: Arc<Auditor>,
    report: Mutex<ScrubReport>,
    start_pass: Notify,
    orphans: Mutex<OrphanTracker>,
}

impl Scrubber {
    pub(crate) fn new(
        context: Arc<NodeContext>,
        peers: Arc<dyn PeerBodies>,
        auditor: Arc<Auditor>,
    ) -> Self {
        Self {
            context,
            peers,
            auditor,
            report: Mutex::default(),
            start_pass: Notify::new(),
            orphans: Mutex::new(OrphanTracker {
                seen: HashMap::new(),
                grace: ORPHAN_GRACE,
            }),
        }
    }

    fn update_report<T>(&self, f: impl FnOnce(&mut ScrubReport) -> T) -> T {
        f(&mut self.report.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn lock_orphans(&self) -> MutexGuard<'_, OrphanTracker> {
        self.orphans.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a pass, or changes the speed of a running one.
    pub(crate) fn start(&self, r: &request::ScrubStart) -> Result<response::Op, RequestError> {
        self.lock_orphans().grace = r
            .orphan_grace_ms
            .map_or(ORPHAN_GRACE, Duration::from_millis);
        let report = self.update_report(|report| {
            let speed = if r.bytes_per_s == 0 {
                DEFAULT_SPEED
            } else {
                r.bytes_per_s
            };
            if report.running {
                report.pace = speed;
            } else {
                *report = ScrubReport {
                    running: true,
                    pace: speed,
                    started_ms: now_ms(),
                    ..ScrubReport::default()
                };
                self.start_pass.notify_one();
            }
            report.clone()
        });
        encode_report(&report)
    }

    /// Returns the report of the running or the last pass.
    pub(crate) fn report(&self) -> Result<response::Op, RequestError> {
        encode_report(&self.read_report())
    }

    pub(super) fn read_report(&self) -> ScrubReport {
        self.update_report(|report| report.clone())
    }

    /// Returns the time at which this process last found damage, or 0.
    pub(super) fn read_damage_ms(&self) -> u64 {
        self.context.counters.last_corruption_ms()
    }

    /// Runs the requested passes until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.start_pass.notified().await;
            let result = self.run_pass().await;
            let report = self.update_report(|report| {
                report.running = false;
                report.ended_ms = now_ms();
                report.error = result.err().map(|e| e.text().to_owned());
                report.clone()
            });
            tracing::info!(?report, "scrub pass finished");
        }
    }

    async fn run_pass(&self) -> Result<(), RequestError> {
        let since = Instant::now();
        self.check_bodies().await?;
        self.lock_orphans().forget_due(since);
        for group in self.context.shard_map.shard_groups() {
            self.check_rows(group).await?;
        }
        let broken = self.auditor.audit_all().await?;
        self.update_report(|report| report.broken_checkpoints = broken);
        Ok(())
    }

    /// Verifies every stored body.
    async fn check_bodies(&self) -> Result<(), RequestError> {
        let mut after: Option<ChunkName> = None;
        loop {
            let mut page = self
                .context
                .run_blocking(move |context| Ok(context.bodies.store.page(after.as_ref(), PAGE)?))
                .await?;
            let Some((last, _)) = page.last() else {
                return Ok(());
            };
            after = Some(*last);
            while !page.is_empty() {
                let started = Instant::now();
                let (rest, step) = self
                    .context
                    .run_blocking(move |context| verify_bodies(context, page))
                    .await?;
                page = rest;
                let speed = self.report_step(&step);
                for (name, why) in &step.damaged {
                    self.repair(name, why).await?;
                }
                self.delete_old_orphans(step.orphans).await;
                let due = Duration::from_secs_f64(step.bytes as f64 / speed.max(1) as f64);
                tokio::time::sleep(due.saturating_sub(started.elapsed())).await;
            }
        }
    }

    /// Repairs the chunks of a group that have a row but no body.
    async fn check_rows(&self, group: GroupId) -> Result<(), RequestError> {
        let mut from = keys::table(keys::Table::Chunk);
        loop {
            let page = self
                .context
                .run_blocking(move |context| find_missing_bodies(context, group, &from))
                .await?;
            for name in page.missing {
                self.repair(&name, "its body is missing").await?;
            }
            match page.next {
                Some(next) => from = next,
                None => return Ok(()),
            }
        }
    }

    /// Adds a step to the report. Returns the current speed limit.
    fn report_step(&self, step: &VerifiedBodies) -> u64 {
        let orphan_bytes = step.orphans.iter().map(|(_, l)| u64::from(l.len));
        let orphan_bytes: u64 = orphan_bytes.sum();
        self.update_report(|report| {
            report.bodies += step.bodies;
            report.bytes += step.bytes;
            report.orphans += step.orphans.len() as u64;
            report.orphan_bytes += orphan_bytes;
            report.pace
        })
    }

    /// Replaces a damaged body with another node's copy, or quarantines the chunk.
    async fn repair(&self, name: &ChunkName, why: &str) -> Result<(), RequestError> {
        let context = &self.context;
        context.bodies.damaged.add(*name);
        context.counters.add_corruption();
        self.update_report(|report| report.damaged += 1);
        let cause = match self.peers.fetch(name).await {
            Ok(Some(body)) if check(&body).is_ok() => {
                // Held, so that a sweep cannot remove the row and leave the new body behind.
                let _held = context.holds.hold([*name]);
                let name = *name;
                if context
                    .run_blocking(move |context| has_row(context, &name))
                    .await?
                {
                    context.bodies.writer.put(vec![(name, body)]).await?;
                    self.update_report(|report| report.repaired += 1);
                    tracing::warn!(chunk = %name, why, "repaired a damaged body from another node");
                }
                return Ok(());
            }
            Ok(Some(_)) => "the copy of another node is damaged too".to_owned(),
            Ok(None) => "no other node has a copy".to_owned(),
            Err(e) => e,
        };
        let (damaged, text) = (*name, format!("{why}; {cause}"));
        let quarantine = move |context: &NodeContext| quarantine_if_lost(context, &damaged, &text);
        if !context.run_blocking(quarantine).await? {
            return Ok(());
        }
        tracing::error!(
            chunk = %name, why, %cause,
            "QUARANTINE: chunk is damaged without a good copy; upload the same data to repair it"
        );
        self.update_report(|report| {
            report.quarantined += 1;
            if report.quarantined_names.len() < MAX_REPORTED_NAMES {
                report.quarantined_names.push(name.to_string());
            }
        });
        Ok(())
    }

    /// Remembers orphans, and deletes the ones that are old enough.
    async fn delete_old_orphans(&self, orphans: Vec<(ChunkName, BodyLocation)>) {
        if orphans.is_empty() {
            return;
        }
        let mut old: HashMap<GroupId, Vec<ChunkName>> = HashMap::new();
        {
            let mut tracker = self.lock_orphans();
            for (name, location) in orphans {
                if tracker.is_old(name, location) {
                    let group = self.context.shard_map.of_chunk(&name);
                    old.entry(group).or_default().push(name);
                }
            }
        }
        for (group, names) in old {
            let deleted = self
                .context
                .driver
                .delete_orphans(group, names.clone())
                .await;
            self.update_report(|report| report.orphans_removed += deleted);
            self.lock_orphans().forget(&names);
        }
    }
}

fn encode_report(report: &ScrubReport) -> Result<response::Op, RequestError> {
    let json = serde_json::to_vec(report).map_err(|e| {
        let text = format!("cannot encode the report of a scrub: {e}");
        RequestError::new(ErrorKind::Failed, text)
    })?;
    Ok(response::Op::ScrubReport(json.into()))
}

/// Remembers orphans between passes.
struct OrphanTracker {
    /// The location of each orphan, and the time when it was first seen there.
    seen: HashMap<ChunkName, (BodyLocation, Instant)>,
    grace: Duration,
}

impl OrphanTracker {
    /// Whether an orphan was in the same location for the whole grace period. For a new or moved
    /// orphan, starts that period unless `seen` is full.
    fn is_old(&mut self, name: ChunkName, location: BodyLocation) -> bool {
        match self.seen.get(&name) {
            Some((known, since)) if *known == location => since.elapsed() >= self.grace,
            _ => {
                if self.seen.len() < MAX_ORPHANS {
                    self.seen.insert(name, (location, Instant::now()));
                }
                false
            }
        }
    }

    /// Forgets bodies that were due before a whole pass and were not deleted: they are no orphans.
    fn forget_due(&mut self, pass_start: Instant) {
        let grace = self.grace;
        self.seen
            .retain(|_, (_, since)| pass_start.saturating_duration_since(*since) <= grace);
    }

    fn forget(&mut self, names: &[ChunkName]) {
        for name in names {
            self.seen.remove(name);
        }
    }
}

/// The result of verifying some bodies.
#[derive(Default)]
struct VerifiedBodies {
    bodies: u64,
    bytes: u64,
    /// Damaged bodies with a row, and their damage.
    damaged: Vec<(ChunkName, String)>,
    /// Bodies without a row.
    orphans: Vec<(ChunkName, BodyLocation)>,
}

fn has_row(context: &NodeContext, name: &ChunkName) -> Result<bool, RequestError> {
    Ok(context.shard_map.has_chunk_row(&context.db, name)?)
}

/// Quarantines a chunk, unless an upload repaired it or a sweep removed it while other nodes were
/// asked. Returns whether it did.
fn quarantine_if_lost(
    context: &NodeContext,
    name: &ChunkName,
    why: &str,
) -> Result<bool, RequestError> {
    let store = &context.bodies.store;
    let is_lost = has_row(context, name)? && !matches!(store.get(name), Ok(Some(_)));
    if is_lost {
        store.quarantine(name, why)?;
    }
    Ok(is_lost)
}

/// Verifies the first bodies of a page. Returns the rest of it.
fn verify_bodies(
    context: &NodeContext,
    mut page: Page,
) -> Result<(Page, VerifiedBodies), RequestError> {
    let mut step = VerifiedBodies::default();
    let mut done = 0;
    for (name, location) in &page {
        if step.bytes >= STEP_BYTES {
            break;
        }
        done += 1;
        let has_row = has_row(context, name)?;
        // `location` is `None` if the index entry of the body is damaged.
        match (context.bodies.store.get(name), location) {
            // The body was deleted after the page was listed.
            (Ok(None), _) => continue,
            (Ok(Some(body)), Some(location)) if !has_row => {
                step.bytes += body.len() as u64;
                step.orphans.push((*name, *location));
            }
            (Ok(Some(body)), _) => step.bytes += body.len() as u64,
            (Err(DbError::Corruption(why)), location) => {
                step.bytes += location.map_or(0, |l| u64::from(l.len));
                match (has_row, location) {
                    (true, _) => step.damaged.push((*name, why)),
                    (false, Some(location)) => step.orphans.push((*name, *location)),
                    // An orphan is tracked by its location, so one without a location stays.
                    (false, None) => {}
                }
            }
            (Err(e), _) => return Err(e.into()),
        }
        step.bodies += 1;
    }
    Ok((page.split_off(done), step))
}

/// A page of chunk rows without a body.
struct MissingBodies {
    missing: Vec<ChunkName>,
    /// The first key of the next page.
    next: Option<Vec<u8>>,
}

fn find_missing_bodies(
    context: &NodeContext,
    group: GroupId,
    from: &[u8],
) -> Result<MissingBodies, RequestError> {
    let prefix = keys::table(keys::Table::Chunk);
    let mut names = Vec::new();
    context.db.scan_state(group, &prefix, from, |key, _| {
        if let Ok(name) = <[u8; 32]>::try_from(&key[prefix.len()..]) {
            names.push(ChunkName(name));
        }
        names.len() < MAX_ROWS
    })?;
    let last = names.last().filter(|_| names.len() == MAX_ROWS);
    let next = last.map(|last| {
        let mut key = keys::chunk(last);
        // The smallest key after the last one.
        key.push(0);
        key
    });
    let mut missing = Vec::new();
    for name in names {
        let is_stored = match context.bodies.store.has(&[name]) {
            // Its index entry is damaged, which `check_bodies` has dealt with.
            Err(DbError::Corruption(_)) => true,
            stored => stored?[0],
        };
        // A sweep may have deleted the row and the body meanwhile.
        if !is_stored && has_row(context, &name)? {
            missing.push(name);
        }
    }
    Ok(MissingBodies { missing, next })
}
