//! The commands of a sandbox that have started, and whose turn has not ended. `operations/exec/`
//! opens and closes them, and `host/launcher.rs` reopens them after a restore or a restart of the
//! daemon. `turn/control.rs` counts them as processes.
//!
//! The checkpoint of another turn holds their effects. It must then hold init too, which knows
//! their keys and results: otherwise a restore would let them run a second time. There is one
//! exception: if the only open job can resume from files, its requests to the model capture files.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidepool_scheduler_core::capture_policy::ProcessChanges;
use tidepool_scheduler_core::incident_book::Bookmark;
use tokio_util::sync::DropGuard;

/// The most keys that fit into a manifest.
const MAX_LISTED: usize = 512;

#[derive(Debug, Default)]
struct OpenJob {
    /// The last process images hold the job and its input.
    is_dumped: bool,
    /// Set if the command has a `resume` script: the key of its first turn. Once that turn is
    /// committed, a request repeated after a restore runs the script instead.
    resume_key: Option<String>,
    /// Keeps interval checkpoints going while no request follows the job, as after a restore.
    checkpoints: Option<Arc<DropGuard>>,
    /// The job is older than this instance or daemon, and no request has followed it since.
    is_inherited: bool,
    /// Its service in a group, if that is known.
    service: Option<String>,
    troubles: JobTroubles,
}

/// A job's start in the book of incidents, and its freezes since this host has known the job.
#[derive(Debug, Clone, Default)]
pub struct JobTroubles {
    pub began: Bookmark,
    /// The sum of the freezes for a move or for lack of memory, if there was one.
    pub frozen_ms: Option<u64>,
}

/// The open jobs of one running sandbox, by their keys.
#[derive(Debug, Default)]
pub struct OpenJobs {
    by_key: BTreeMap<String, OpenJob>,
    /// The services whose program was stopped or started since the last dump.
    changed_services: BTreeSet<String>,
}

impl OpenJobs {
    /// Opens a job that a request follows. A job that is open already keeps `is_dumped`, but drops
    /// its `checkpoints`.
    pub fn insert(&mut self, key: String, resume_key: Option<String>) {
        let job = self.by_key.entry(key).or_default();
        (job.resume_key, job.checkpoints, job.is_inherited) = (resume_key, None, false);
    }

    /// Opens a job that no request follows.
    pub(crate) fn insert_unfollowed(&mut self, key: String, checkpoints: Arc<DropGuard>) {
        let job = self.by_key.entry(key).or_default();
        (job.checkpoints, job.is_inherited) = (Some(checkpoints), true);
    }

    pub fn is_inherited(&self, key: &str) -> bool {
        self.by_key.get(key).is_some_and(|job| job.is_inherited)
    }

    /// Gives up an ended job's share in `checkpoints`, which stop with the last share. The job
    /// stays open for its result.
    pub(crate) fn mark_ended(&mut self, key: &str) {
        if let Some(job) = self.by_key.get_mut(key) {
            job.checkpoints = None;
        }
    }

    pub fn remove(&mut self, key: &str) -> Option<JobTroubles> {
        self.by_key.remove(key).map(|job| job.troubles)
    }

    /// Opens a job again whose turn could not be committed.
    pub fn reopen(&mut self, key: String, troubles: JobTroubles) {
        self.by_key.entry(key).or_default().troubles = troubles;
    }

    /// Notes where a job has begun in the book. Without this, all incidents count for the job.
    pub fn set_start(&mut self, key: &str, began: Bookmark) {
        if let Some(job) = self.by_key.get_mut(key) {
            job.troubles.began = began;
        }
    }

    /// Lets the results of all open jobs tell of a freeze that the host has chosen.
    pub fn note_freeze(&mut self, ms: u64) {
        for job in self.by_key.values_mut() {
            *job.troubles.frozen_ms.get_or_insert(0) += ms;
        }
    }

    /// Lists the keys of the jobs that cannot resume from files.
    pub(crate) fn list_unresumable(&self) -> Vec<String> {
        let jobs = self
            .by_key
            .iter()
            .filter(|(_, job)| job.resume_key.is_none());
        jobs.map(|(key, _)| key.clone()).take(MAX_LISTED).collect()
    }

    pub fn contains(&self, key: &str) -> bool {
        self.by_key.contains_key(key)
    }

    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub fn set_service(&mut self, key: &str, service: Option<String>) {
        if let Some(job) = self.by_key.get_mut(key) {
            job.service = service;
        }
    }

    pub fn find_service(&self, key: &str) -> Option<&str> {
        self.by_key.get(key)?.service.as_deref()
    }

    /// Makes the next turn dump a service.
    pub fn mark_service_changed(&mut self, service: &str) {
        self.changed_services.insert(service.to_owned());
    }

    /// A job of an unknown service counts for all.
    pub(crate) fn needs_dump_of(&self, service: &str) -> bool {
        let mut new = self.by_key.values().filter(|job| !job.is_dumped);
        self.changed_services.contains(service)
            || new.any(|job| job.service.as_deref().is_none_or(|own| own == service))
    }

    pub(crate) fn mark_dumped(&mut self) {
        self.changed_services.clear();
        self.by_key
            .values_mut()
            .for_each(|job| job.is_dumped = true);
    }

    /// Notes that the last checkpoint has no process images.
    pub(crate) fn mark_dropped(&mut self) {
        self.by_key
            .values_mut()
            .for_each(|job| job.is_dumped = false);
    }

    /// Makes the next turn dump a job. Returns false if the job is not open.
    pub fn mark_changed(&mut self, key: &str) -> bool {
        self.by_key
            .get_mut(key)
            .map(|job| job.is_dumped = false)
            .is_some()
    }

    /// Returns whether the last process images hold all jobs.
    pub fn are_dumped(&self) -> bool {
        self.by_key.values().all(|job| job.is_dumped)
    }

    pub fn needs_dump(&self, key: &str) -> bool {
        self.by_key.get(key).is_some_and(|job| !job.is_dumped)
    }

    /// Raises `alive` to the number of open jobs, ended ones included, and `born` to the number not
    /// yet dumped. An unknown count (`None`) stays unknown.
    pub(crate) fn add_to(&self, processes: &mut ProcessChanges) {
        let new = self.by_key.values().filter(|job| !job.is_dumped).count() as u64;
        processes.alive = processes.alive.map(|n| n.max(self.by_key.len() as u64));
        processes.born = processes.born.map(|n| n.max(new));
    }

    /// Returns the `resume_key` of the only open job. The caller then drops the processes, which a
    /// second open job would need.
    pub(crate) fn find_resume_key(&self) -> Option<String> {
        let only = self
            .by_key
            .values()
            .next()
            .filter(|_| self.by_key.len() == 1);
        only?.resume_key.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ended_command_without_a_turn_counts_as_new_until_it_is_dumped() {
        let count = |jobs: &OpenJobs| {
            let (alive, born) = (Some(0), Some(0));
            let mut processes = ProcessChanges {
                alive,
                born,
                ..ProcessChanges::default()
            };
            jobs.add_to(&mut processes);
            processes.alive.zip(processes.born)
        };
        let mut jobs = OpenJobs::default();
        jobs.insert("k".into(), None);
        assert_eq!(count(&jobs), Some((1, 1)));
        jobs.mark_dumped();
        assert_eq!(count(&jobs), Some((1, 0)));
        jobs.remove("k");
        assert_eq!(count(&jobs), Some((0, 0)));
    }
}
