//! Many forks of one checkpoint, spread over the hosts of the cluster. The API calls this.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{FailedFork, ForkMany, ForkRequest, Forks, MAX_FORKS, RestoreInfo};
use tidepool_proto::hosts::HostState;

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::lifecycle::check_sandbox_name;
use crate::progress::Reporter;

/// The pending forks of one request, and the results so far.
struct Work {
    parent: String,
    todo: Mutex<VecDeque<ForkRequest>>,
    made: Mutex<Vec<RestoreInfo>>,
    failed: Mutex<Vec<FailedFork>>,
    /// The errors after which hosts stopped making forks.
    refusals: Mutex<Vec<HostError>>,
}

impl Host {
    /// Forks a sandbox many times. Each host makes one fork at a time, so it fetches shared chunks
    /// once, and faster hosts make more forks.
    pub async fn fork_many(
        self: Arc<Self>,
        which: &str,
        request: ForkMany,
        report: Reporter,
    ) -> Result<Forks> {
        // The last fork has the longest generated name.
        check_sandbox_name(&format!("{}-{}", request.name, request.count))?;
        request
            .names
            .iter()
            .try_for_each(|name| check_sandbox_name(name))?;
        if request.count == 0 || request.count > MAX_FORKS {
            let text = format!("a request makes 1 to {MAX_FORKS} forks");
            return Err(HostError::invalid(text));
        }
        let parent = self.find(which)?;
        let checkpoint = match &request.checkpoint {
            Some(which) => self.store.resolve_checkpoint(parent.id, which).await?.0,
            None => self.take_newest_checkpoint(&parent, &report).await?.0,
        };
        let fork = |number: u32| ForkRequest {
            name: match request.names.get(number as usize - 1) {
                Some(name) => name.clone(),
                None => format!("{}-{number}", request.name),
            },
            checkpoint: Some(checkpoint.to_string()),
            stopped: false,
            annotation: request.annotation.clone(),
            key: match request.key.as_str() {
                "" => String::new(),
                key => format!("{key}-{number}"),
            },
        };
        let work = Arc::new(Work {
            parent: parent.id.to_string(),
            todo: Mutex::new((1..=request.count).map(fork).collect()),
            made: Mutex::default(),
            failed: Mutex::default(),
            refusals: Mutex::default(),
        });
        let hosts = self.list_other_hosts().await?;
        let others = hosts.into_iter().map(Some);
        let makers = std::iter::once(None).chain(others).map(|addr| {
            let (host, work, report) = (self.clone(), work.clone(), report.clone());
            tokio::spawn(async move { host.make_forks(addr, &work, &report).await })
        });
        for maker in futures::future::join_all(makers).await {
            maker?;
        }
        // A failing host may have put a fork back after the other hosts finished.
        self.make_forks(None, &work, &report).await;
        let mut made = std::mem::take(&mut *work.made.lock());
        // Shorter names first, so that `name-2` comes before `name-10`.
        made.sort_by_key(|fork| (fork.sandbox.name.len(), fork.sandbox.name.clone()));
        let refusal = work.refusals.lock().pop();
        let why = refusal.map_or(String::new(), |e| e.message);
        let todo = std::mem::take(&mut *work.todo.lock());
        let mut failed = std::mem::take(&mut *work.failed.lock());
        failed.extend(todo.into_iter().map(|fork| FailedFork {
            name: fork.name,
            reason: why.clone(),
        }));
        Ok(Forks { made, failed })
    }

    /// Makes forks one by one on the host at `addr`, or here if that is `None`. Stops when no fork
    /// is left or the host fails.
    async fn make_forks(
        self: &Arc<Self>,
        addr: Option<SocketAddr>,
        work: &Work,
        report: &Reporter,
    ) {
        loop {
            let Some(fork) = work.todo.lock().pop_front() else {
                return;
            };
            let made = match (addr, &self.cluster) {
                (Some(addr), Some(cluster)) => {
                    let path = format!("/v1/sandboxes/{}/fork", work.parent);
                    cluster.peers.post(addr, &path, &fork).await
                }
                _ => {
                    let forked = self
                        .clone()
                        .fork(&work.parent, fork.clone(), report.clone());
                    forked.await
                }
            };
            match made {
                Ok(made) => work.made.lock().push(made),
                // Its name is taken, so no other host can make it either.
                Err(e) if e.kind == ErrorKind::Conflict => work.failed.lock().push(FailedFork {
                    name: fork.name,
                    reason: e.message,
                }),
                Err(e) => {
                    tracing::warn!(fork = %fork.name, ?addr, error = %e, "a host cannot make a fork");
                    work.todo.lock().push_back(fork);
                    return work.refusals.lock().push(e);
                }
            }
        }
    }

    /// Lists the addresses of the other hosts that take new sandboxes.
    async fn list_other_hosts(&self) -> Result<Vec<SocketAddr>> {
        let Some(cluster) = &self.cluster else {
            return Ok(Vec::new());
        };
        let hosts = self.store.client.hosts().await?;
        let others = hosts.iter().filter(|host| {
            host.id != cluster.id.0[..] && HostState::of(host.state) == Some(HostState::Active)
        });
        Ok(others.filter_map(|host| host.addr.parse().ok()).collect())
    }
}
