//! Runs one script on new machines, up to its first violation.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use serde::Serialize;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::release::Release;
use tidepool_proto::api::health::HealthState;

use crate::plan::script::{Operation, Script, name_variant};
use crate::rig::client::STOP;
use crate::rig::image::Images;
use crate::rig::mounts::with_own_mounts;
use crate::steps::{audit, hosts, store, take_step};
use crate::violation::{Checked, Kind, Violation};
use crate::world::World;

pub(crate) struct Runner {
    pub(crate) release: Option<Release>,
    pub(crate) images: Arc<Images>,
    pub(crate) is_verbose: bool,
}

/// The work that runs have done. Skipped steps do not count.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Counts {
    pub(crate) operations: u64,
    pub(crate) faults: u64,
    pub(crate) restores_checked: u64,
    /// Operations, faults and the helpers that those hit, each by its name.
    pub(crate) kinds: BTreeMap<String, u64>,
}

impl Counts {
    pub(crate) fn add(&mut self, other: &Self) {
        self.operations += other.operations;
        self.faults += other.faults;
        self.restores_checked += other.restores_checked;
        for (kind, count) in &other.kinds {
            *self.kinds.entry(kind.clone()).or_default() += count;
        }
    }

    fn count_step(&mut self, operation: Operation) {
        match operation {
            Operation::Settle | Operation::Audit => return,
            Operation::Fault(_) => self.faults += 1,
            _ => self.operations += 1,
        }
        *self.kinds.entry(name_variant(operation)).or_default() += 1;
    }
}

#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) counts: Counts,
    pub(crate) steps_begun: usize,
    pub(crate) violation: Option<Violation>,
    /// The health that Tidepool reported after the violation.
    pub(crate) health: Option<HealthState>,
    /// The name and text of each log, after a violation.
    pub(crate) logs: Vec<(String, String)>,
    /// Each step with the time at which it began.
    pub(crate) timeline: String,
}

impl Runner {
    pub(crate) fn run(&self, script: &Script) -> Outcome {
        with_own_mounts(|| self.run_here(script))
    }

    fn run_here(&self, script: &Script) -> Outcome {
        let (mut outcome, mut world) = (Outcome::default(), None);
        // The harness panics if a daemon does not start.
        let ended = catch_unwind(AssertUnwindSafe(|| {
            let (release, images) = (self.release.as_ref(), self.images.clone());
            let new = World::start(&script.setup, release, images);
            self.take_steps(world.insert(new), script, &mut outcome)
        }));
        let ended = ended.unwrap_or_else(|_| Err(Kind::Crash.with("see the panic above")));
        outcome.violation = ended.err().filter(|_| !STOP.load(Ordering::Relaxed));
        let Some(world) = world else { return outcome };
        outcome.counts.restores_checked = world.restores_checked;
        for helper in &world.helpers_hit {
            *outcome
                .counts
                .kinds
                .entry(format!("hit {helper}"))
                .or_default() += 1;
        }
        if outcome.violation.is_some() {
            outcome.logs = world.machines.lock().read_logs();
            let health = world.client.entrances[0].api.ask(calls::read_health());
            outcome.health = health.ok().map(|health| health.state);
        }
        outcome
    }

    fn take_steps(&self, world: &mut World, script: &Script, outcome: &mut Outcome) -> Checked {
        world.client.is_verbose = self.is_verbose;
        for _ in 1..script.setup.hosts {
            hosts::add_host(world)?;
        }
        store::import_image(world)?;
        for step in &script.steps {
            if STOP.load(Ordering::Relaxed) {
                return Ok(());
            }
            outcome.steps_begun += 1;
            let (now, since) = (std::time::SystemTime::now(), Instant::now());
            let applied = take_step(world, *step);
            if matches!(applied, Ok(false)) {
                continue;
            }
            let line = format!(
                "{} step {} {} in {}: {} ms\n",
                humantime::format_rfc3339_micros(now),
                outcome.steps_begun,
                name_variant(step.operation),
                world
                    .sandboxes
                    .get(&step.place)
                    .map_or("none", |sandbox| &sandbox.name),
                since.elapsed().as_millis(),
            );
            if self.is_verbose {
                eprint!("{line}");
            }
            outcome.timeline.push_str(&line);
            applied?;
            outcome.counts.count_step(step.operation);
        }
        world.settle()?;
        audit::audit_checkpoints(world)
    }
}
