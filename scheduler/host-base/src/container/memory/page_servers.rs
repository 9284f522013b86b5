//! The sandboxes that depend on a page server: keeps their packs, and ends those whose server has
//! failed. See `docs/design/58-lazy-memory.md`.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_runtime::{Containers, PageServerState, SPENT_PACK, SandboxError, SandboxName};

use crate::container::memory::packs::{PackCache, PackClaim};
use crate::error::{Context, Result};

pub(crate) struct PageServers {
    pub(crate) packs: Arc<PackCache>,
    runtime: Containers,
    claims: Mutex<HashMap<SandboxName, Arc<PackClaim>>>,
}

impl PageServers {
    /// Takes over the servers of an earlier daemon. Their processes may be waiting for a pack.
    pub(crate) async fn adopt(packs: Arc<PackCache>, runtime: Containers) -> Result<Self> {
        let mut claims = HashMap::new();
        for name in runtime.resources().names()? {
            match runtime.read_page_server_state(&name)? {
                PageServerState::Unneeded => {}
                PageServerState::Failed(_) => runtime.kill(&name).await?,
                PageServerState::Serving(file) => match std::fs::read(&file) {
                    // The server has just ended.
                    Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
                    names => {
                        let names = names.context(format!("reading {}", file.display()))?;
                        let mut names = names.as_chunks().0.to_vec();
                        let listed = names.len();
                        names.retain(|name| *name != SPENT_PACK);
                        let claim = packs.claim(&names, None, None, None);
                        if names.len() < listed {
                            claim.note_spent_earlier();
                        }
                        claims.insert(name, Arc::new(claim));
                    }
                },
            }
        }
        // After a reboot, the files may be incomplete.
        packs.sweep();
        Ok(Self {
            packs,
            runtime,
            claims: Mutex::new(claims),
        })
    }

    /// Keeps packs for as long as the server of a restored sandbox runs.
    pub(crate) fn add(&self, name: SandboxName, claim: Arc<PackClaim>) {
        self.claims.lock().insert(name, claim);
    }

    pub(crate) fn find_claim(&self, name: &SandboxName) -> Option<Arc<PackClaim>> {
        self.claims.lock().get(name).cloned()
    }

    /// Forgets the servers that have ended, and kills the sandboxes that still needed theirs.
    pub(crate) async fn check_all(&self) {
        let mut failed = Vec::new();
        self.claims.lock().retain(|name, _| {
            match self.runtime.read_page_server_state(name) {
                Ok(PageServerState::Serving(_)) | Err(_) => return true,
                Ok(PageServerState::Failed(_)) => failed.push(name.clone()),
                Ok(PageServerState::Unneeded) => {}
            }
            false
        });
        for name in failed {
            // Its death may have been handled meanwhile, and the name be that of its successor.
            if self.find_failure(&name).is_some()
                && let Err(e) = self.runtime.kill(&name).await
            {
                tracing::warn!(%name, error = %e, "cannot end a sandbox that has lost memory");
            }
        }
        let packs = self.packs.clone();
        let _ = tasks::spawn_blocking(move || packs.sweep()).await;
    }

    /// Estimates the memory that a sandbox has not fetched.
    pub(crate) fn estimate_owed_bytes(&self, name: &SandboxName) -> u64 {
        self.claims
            .lock()
            .get(name)
            .map_or(0, |claim| claim.max_bytes())
    }

    /// Returns why the processes of a sandbox may have lost memory.
    pub(crate) fn find_failure(&self, name: &SandboxName) -> Option<String> {
        match self.runtime.read_page_server_state(name) {
            Ok(PageServerState::Failed(reason)) => Some(reason),
            _ => None,
        }
    }

    /// Must pass between the capture of a turn and its commit.
    ///
    /// A checkpoint with processes names all packs that they lack, and so keeps them from the
    /// collection. One without processes waits until this host has those packs.
    pub(crate) async fn allow_commit(&self, name: &SandboxName, has_processes: bool) -> Result<()> {
        let claim = self.find_claim(name);
        match self.runtime.read_page_server_state(name)? {
            PageServerState::Failed(reason) => return Err(SandboxError::MemoryLost(reason).into()),
            PageServerState::Serving(_) if !has_processes => {
                if let Some(claim) = claim {
                    claim.wait_until_fetched().await;
                }
            }
            _ => {}
        }
        Ok(())
    }
}
