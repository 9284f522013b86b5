//! CRIU workers that are started ahead, one for each sandbox that was dumped a moment ago.
//!
//! `Containers` starts them while the sandbox runs, and `dump` takes them.

use super::rpc::{Criu, CriuWorker, WorkerKind};
use crate::config::SandboxName;
use crate::error::Result;
use crate::resources::record::Record;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

/// Locked while its worker starts.
type Place = Arc<Mutex<Option<CriuWorker>>>;

/// The waiting workers of a host. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct WaitingWorkers(Arc<Mutex<HashMap<SandboxName, Place>>>);

impl WaitingWorkers {
    /// Makes sure that a worker waits for a sandbox. Returns its pid if it is a new one.
    pub(crate) fn start(&self, criu: &Criu, record: &Record, bundle: &Path) -> Result<Option<i32>> {
        let name = record.name.clone();
        let place = self.0.lock().entry(name).or_default().clone();
        let mut place = place.lock();
        if place.as_ref().is_some_and(|worker| is_fit(worker, record)) {
            return Ok(None);
        }
        let worker = criu.start_worker(record, bundle, WorkerKind::Dump(&[]))?;
        Ok(Some(place.insert(worker).pid()))
    }

    pub(crate) fn take(&self, record: &Record) -> Option<CriuWorker> {
        let place = self.0.lock().remove(&record.name)?;
        let worker = place.lock().take();
        worker.filter(|worker| is_fit(worker, record))
    }

    /// Ends the worker of a sandbox; with `pid`, only that one.
    pub(crate) fn end(&self, name: &SandboxName, pid: Option<i32>) {
        let Some(place) = self.0.lock().get(name).cloned() else {
            return;
        };
        let mut place = place.lock();
        if pid.is_none() || place.as_ref().map(CriuWorker::pid) == pid {
            self.0.lock().remove(name);
            *place = None;
        }
    }
}

/// Returns whether a worker lives, and not in the network of an earlier sandbox of this name.
fn is_fit(worker: &CriuWorker, record: &Record) -> bool {
    let own = fs::metadata(format!("/proc/{}/ns/net", worker.pid()));
    matches!((own, fs::metadata(&record.netns)), (Ok(a), Ok(b)) if a.ino() == b.ino())
}
