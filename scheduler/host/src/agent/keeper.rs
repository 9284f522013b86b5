//! The model proxy calls the [`Keeper`] for each request that ends a turn. The keeper replays a
//! journaled answer, or begins a checkpoint.

use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use tidepool_model_proxy::{EndOfTurn, ProxyError, TurnKeeper, TurnRequest};
use tidepool_proto::ErrorKind;
use tidepool_scheduler_core::engine::ModelLatencies;

use crate::agent::gate::Gate;
use crate::agent::turn::AgentTurn;
use crate::clock::now_ms;
use crate::context::HostContext;
use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::sandbox::Sandbox;
use crate::store::journal::Journal;

/// Ends turns for the proxy of one running copy of a sandbox.
pub(crate) struct Keeper {
    pub(super) host: Weak<HostContext>,
    pub(super) sandbox: Weak<Sandbox>,
    pub(super) init_pid: u32,
    pub(super) journal: Arc<Journal>,
    pub(super) latencies: Arc<Mutex<ModelLatencies>>,
}

impl TurnKeeper for Keeper {
    type Gate = Gate;

    async fn begin_boundary(&self, request: &TurnRequest) -> Result<EndOfTurn<Gate>, ProxyError> {
        let turn = self.build_turn(request)?;
        if !self.journal.is_loaded() {
            // A restored agent may ask before its restore is complete.
            let _state = turn.sandbox.turn_state.lock().await;
            self.journal.load(&turn.host.store).await?;
        }
        let found = self.journal.find_answer(&turn.host.store, request.meaning);
        Ok(match found.await? {
            Some((claim, answer)) => EndOfTurn {
                gate: Gate::for_replay(turn, claim),
                journaled: Some(answer),
            },
            None => EndOfTurn {
                gate: Gate::with_checkpoint(turn),
                journaled: None,
            },
        })
    }
}

impl Keeper {
    fn build_turn(&self, request: &TurnRequest) -> Result<Arc<AgentTurn>> {
        let (Some(host), Some(sandbox)) = (self.host.upgrade(), self.sandbox.upgrade()) else {
            return Err(HostError::new(
                ErrorKind::Unavailable,
                "the sandbox has ended",
            ));
        };
        let due = self.latencies.lock().predict_answer(host.engine.now_us());
        Ok(Arc::new(AgentTurn {
            host,
            sandbox,
            init_pid: self.init_pid,
            journal: self.journal.clone(),
            latencies: self.latencies.clone(),
            request: request.clone(),
            asked_at: Instant::now(),
            asked_ms: now_ms(),
            priority: Priority::new(due),
            failure: Mutex::default(),
        }))
    }
}

impl From<HostError> for ProxyError {
    fn from(e: HostError) -> Self {
        Self::Withheld(e.message)
    }
}
