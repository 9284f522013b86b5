//! Answering a creation or a fork that comes again, because its first answer was lost.
//! `lifecycle.rs` and `fork.rs` call this when they cannot register a sandbox.

use std::sync::Arc;

use tidepool_proto::api::SandboxInfo;
use tidepool_proto::{ErrorKind, TurnNo};

use crate::cluster::location::Location;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::sandbox::Sandbox;
use crate::sandbox::origin::Origin;

impl Host {
    /// Returns the sandbox `name` if `refused` says that the name is taken and the same request
    /// made that sandbox. Waits for a creation that is under way here.
    pub(crate) async fn find_made(
        &self,
        name: &str,
        origin: Option<&Origin>,
        refused: HostError,
    ) -> Result<Arc<Sandbox>> {
        let Some(origin) = origin.filter(|_| refused.kind == ErrorKind::Conflict) else {
            return Err(refused);
        };
        self.learn_sandboxes().await?;
        let sandbox = self.find(name)?;
        match &sandbox.record.origin {
            Some(made) if made == origin => {}
            Some(made) if made.key == origin.key => {
                return Err(HostError::conflict(format!(
                    "key {} belongs to another request for {name}; choose another one, or repeat \
                     that request unchanged",
                    origin.key
                )));
            }
            _ => return Err(refused),
        }
        // The creating task holds the lock until the sandbox is complete or deleted.
        drop(sandbox.turn_state.lock().await);
        let sandbox = self.find_by_id(sandbox.id);
        sandbox.ok_or_else(|| {
            let text = format!("making {name} failed; repeat the request");
            HostError::new(ErrorKind::Unavailable, text)
        })
    }

    /// Gets a sandbox's description from its holder. Fails if its first turn is not committed yet.
    pub(crate) async fn describe_complete(&self, sandbox: &Sandbox) -> Result<SandboxInfo> {
        let id = sandbox.id.to_string();
        let place = self.locate(&id).await?;
        let info = match (&self.cluster, place) {
            (Some(cluster), Location::At(remote)) => {
                let path = format!("/v1/sandboxes/{id}");
                cluster.peers.get(remote.addr, &path).await?
            }
            _ => self.describe(sandbox),
        };
        if info.turn > TurnNo(0) {
            return Ok(info);
        }
        let text = format!("{} is still being made; repeat the request", info.name);
        Err(HostError::new(ErrorKind::Unavailable, text))
    }
}
