//! Forks of one checkpoint, spread over the hosts of the cluster. The API calls this.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::http::HeaderName;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_host_client::calls;
use tidepool_proto::api::{FailedFork, ForkMany, ForkRequest, Forks, MAX_FORKS, RestoreInfo};
use tidepool_proto::placement::HostLoad;
use tidepool_proto::{CheckpointId, ErrorKind};

use crate::cluster::search::{Search, ask_chosen};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::key::checked_key;
use crate::operations::checkpoint::take_newest_checkpoint;
use crate::operations::create::check_sandbox_name;
use crate::operations::fork::{Company, fork_sandbox};
use crate::operations::uses::note_use;
use crate::progress::Reporter;
use crate::sandbox::Sandbox;
use crate::state::limits::count_start_slots;

/// Tells another host that a fork is one of many in a request.
pub(crate) const BATCH: HeaderName = HeaderName::from_static("tidepool-batch");

/// Makes one fork on the host that fits it. The parent's host is preferred: it has the pages.
pub(crate) async fn fork_anywhere(
    host: &Host,
    parent: &Sandbox,
    mut request: ForkRequest,
    report: &Reporter,
) -> Result<RestoreInfo> {
    check_sandbox_name(&request.name)?;
    let (mut search, id) = (
        Search::for_fork(host, parent, &mut request).await?,
        parent.id,
    );
    loop {
        let made = match search.choose_next().await {
            None => {
                let (request, report) = (request.clone(), report.clone());
                fork_sandbox(host, &id.into(), request, Company::Single, report).await
            }
            Some(target) => {
                if request.checkpoint.is_none() {
                    parent.wait_for_deferred_checkpoint().await;
                    let (newest, _) = take_newest_checkpoint(host, parent, report).await?;
                    request.checkpoint = Some(newest.to_string());
                }
                // With a key, the next host finds a fork whose response was lost.
                request.key = checked_key(request.key, "fork")?;
                let call = calls::fork_sandbox(&id.to_string(), &request);
                ask_chosen(host, &target, call, &[], report).await
            }
        };
        match made {
            Ok(made) => return Ok(made),
            Err(e) => search.note_failure(e, report).await?,
        }
    }
}

/// Forks a sandbox many times. Faster hosts make more forks.
pub(crate) async fn fork_many(
    host: Arc<Host>,
    which: &SandboxRef,
    request: ForkMany,
    report: Reporter,
) -> Result<Forks> {
    check_request(&request)?;
    let parent = host.sandboxes.find(which)?;
    note_use(&host, parent.id).await?;
    parent.wait_for_deferred_checkpoint().await;
    let (checkpoint, manifest) = match &request.checkpoint {
        Some(which) => host.store.resolve_checkpoint(parent.id, which).await?,
        None => take_newest_checkpoint(&host, &parent, &report).await?,
    };
    let others = list_other_hosts(&host, &parent.record.needs).await?;
    let others = others.into_iter().map(|(addr, slots)| (Some(addr), slots));
    let todo = (1..=request.count).map(|number| build_request(&request, checkpoint, number));
    let batch = Arc::new(ForkBatch {
        host,
        report,
        parent: parent.id.into(),
        checkpoint,
        has_processes: manifest.processes.is_some() && !request.files_only,
        todo: Mutex::new(todo.collect()),
        made: Mutex::default(),
        failed: Mutex::default(),
        last_refusal: Mutex::default(),
    });
    let hosts = Vec::from_iter(std::iter::once((None, count_start_slots())).chain(others));
    let makers = order_slots(&hosts).into_iter().map(|addr| {
        let batch = batch.clone();
        tasks::spawn(async move { batch.make_forks(addr).await })
    });
    for maker in futures::future::join_all(makers).await {
        maker?;
    }
    // A failing host may have put a fork back after the other hosts finished.
    batch.make_forks(None).await;
    if batch.host.start_trials.is_failing() {
        for addr in hosts.into_iter().filter_map(|(addr, _)| addr) {
            batch.make_forks(Some(addr)).await;
        }
    }
    Ok(batch.take_results())
}

/// Lists each host once for each of its slots. All hosts come before any comes again, so that a few
/// forks spread too.
fn order_slots<T: Copy>(hosts: &[(T, usize)]) -> Vec<T> {
    let most = hosts.iter().map(|(_, slots)| *slots).max().unwrap_or(0);
    let rounds = (0..most).flat_map(|round| hosts.iter().filter(move |(_, slots)| round < *slots));
    rounds.map(|(host, _)| *host).collect()
}

fn check_request(request: &ForkMany) -> Result<()> {
    // The last fork has the longest generated name.
    check_sandbox_name(&format!("{}-{}", request.name, request.count))?;
    for name in &request.names {
        check_sandbox_name(name)?;
    }
    if request.count == 0 || request.count > MAX_FORKS {
        let text = format!("a request makes 1 to {MAX_FORKS} forks");
        return Err(HostError::invalid(text));
    }
    Ok(())
}

/// Builds the request for one of the forks. They are numbered from 1.
fn build_request(many: &ForkMany, checkpoint: CheckpointId, number: u32) -> ForkRequest {
    ForkRequest {
        name: match many.names.get(number as usize - 1) {
            Some(name) => name.clone(),
            None => format!("{}-{number}", many.name),
        },
        checkpoint: Some(checkpoint.to_string()),
        stopped: false,
        files_only: many.files_only,
        verify: many.verify,
        annotation: many.annotation.clone(),
        cpu_millis: None,
        isolation: None,
        egress: None,
        writes: many.writes,
        host: None,
        key: match many.key.as_str() {
            "" => String::new(),
            key => format!("{key}-{number}"),
        },
    }
}

/// Lists the addresses of the other hosts that take new sandboxes with these needs, each with the
/// number of its slots.
async fn list_other_hosts(host: &Host, needs: &[String]) -> Result<Vec<(SocketAddr, usize)>> {
    let Some(membership) = &host.membership else {
        return Ok(Vec::new());
    };
    let list = host.store.client.hosts_with_loads().await?;
    let others = list.hosts.iter().filter(|other| {
        let is_failing = (list.loads.iter()).any(|load| load.host == other.id && load.is_failing);
        other.id != membership.id().0[..]
            && other.takes_sandboxes()
            && other.meets(needs)
            && !is_failing
    });
    let silent = HostLoad::default();
    let described = others.filter_map(|other| {
        let load = list.loads.iter().find(|load| load.host == other.id);
        let slots = load.unwrap_or(&silent).count_start_slots();
        Some((other.addr.parse().ok()?, slots as usize))
    });
    Ok(described.collect())
}

/// The pending forks of one request, and the results so far.
struct ForkBatch {
    host: Arc<Host>,
    report: Reporter,
    parent: SandboxRef,
    checkpoint: CheckpointId,
    has_processes: bool,
    todo: Mutex<VecDeque<ForkRequest>>,
    made: Mutex<Vec<RestoreInfo>>,
    failed: Mutex<Vec<FailedFork>>,
    /// The message of the last error after which a host stopped making forks.
    last_refusal: Mutex<String>,
}

impl ForkBatch {
    /// Makes forks one by one on the host at `addr`, or here if that is `None`. Stops when no fork
    /// is left or the host fails.
    async fn make_forks(&self, addr: Option<SocketAddr>) {
        loop {
            // The last forks stay here if instances wait for them.
            let waiting = (self.host.ready).count_requested(self.checkpoint, self.has_processes);
            if addr.is_some() && self.todo.lock().len() <= waiting {
                return;
            }
            let Some(fork) = self.todo.lock().pop_front() else {
                return;
            };
            match self.make_fork(addr, &fork).await {
                Ok(made) => self.made.lock().push(made),
                // Its name is taken, so no other host can make it either.
                Err(e) if e.kind == ErrorKind::Conflict => self.failed.lock().push(FailedFork {
                    name: fork.name,
                    reason: e.message,
                }),
                Err(e) => {
                    tracing::warn!(
                        fork = %fork.name, ?addr, error = %e,
                        "a host cannot make a fork"
                    );
                    self.todo.lock().push_back(fork);
                    *self.last_refusal.lock() = e.message;
                    return;
                }
            }
        }
    }

    async fn make_fork(&self, addr: Option<SocketAddr>, fork: &ForkRequest) -> Result<RestoreInfo> {
        let Some(addr) = addr else {
            let (fork, report) = (fork.clone(), self.report.clone());
            return fork_sandbox(&self.host, &self.parent, fork, Company::Batch, report).await;
        };
        let peers = &self.host.require_membership()?.peers;
        let (call, silent) = (
            calls::fork_sandbox(self.parent.text(), fork),
            Reporter::silent(),
        );
        peers.follow(addr, call, &[(BATCH, "1")], &silent).await
    }

    /// Takes the results. Forks that no host made count as failed.
    fn take_results(&self) -> Forks {
        let mut made = std::mem::take(&mut *self.made.lock());
        // Shorter names first, so that `name-2` comes before `name-10`.
        made.sort_by_key(|fork| (fork.sandbox.name.len(), fork.sandbox.name.clone()));
        let mut failed = std::mem::take(&mut *self.failed.lock());
        failed.extend(self.todo.lock().drain(..).map(|fork| FailedFork {
            name: fork.name,
            reason: self.last_refusal.lock().clone(),
        }));
        Forks { made, failed }
    }
}

#[cfg(test)]
mod tests {
    use tidepool_proto::placement::choose_start_slots;

    use super::*;

    #[test]
    fn hosts_take_turns_and_a_large_one_makes_more_forks_at_a_time() {
        assert_eq!(
            order_slots(&[('a', 1), ('b', 3), ('c', 2)]),
            ['a', 'b', 'c', 'b', 'c', 'b']
        );
        assert_eq!(
            [1, 2, 8, 64, 1024].map(choose_start_slots),
            [4, 4, 6, 48, 128]
        );
    }
}
