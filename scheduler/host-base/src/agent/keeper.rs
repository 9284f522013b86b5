//! The model proxy calls the [`Keeper`] for each request that ends a turn. The keeper looks for a
//! journaled answer, and joins the request to a checkpoint.

use std::sync::{Arc, Weak};
use std::time::Instant;

use parking_lot::Mutex;
use tidepool_model_proxy::{CallName, EndOfTurn, OpenCall, Origin, ProxyError};
use tidepool_model_proxy::{ModelServer, ServerWatch, TurnKeeper, TurnRequest};
use tidepool_proto::ErrorKind;
use tidepool_scheduler_core::awaited_calls::{CallKind, UNREAD};
use tidepool_scheduler_core::engine::ModelLatencies;
use tidepool_scheduler_core::journal::Asker;
use tokio::sync::OwnedRwLockReadGuard;
use tokio_util::sync::CancellationToken;

use crate::agent::checkpoint::RequestCheckpoints;
use crate::agent::gate::{Gate, JournalEntry};
use crate::agent::instance::AgentInstance;
use crate::agent::reach::ModelReach;
use crate::agent::turn::AgentTurn;
use crate::backend::instance::Instance;
use crate::clock::now_ms;
use crate::context::HostContext;
use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::sandbox::call_watch::CallWatch;
use crate::sandbox::{Sandbox, shorten};
use crate::store::journal::Journal;

/// The length at which the path of an unrecognised request is cut, in bytes.
const MAX_SHOWN_PATH: usize = 200;

/// Ends turns for the proxy of one running copy of a sandbox.
pub(crate) struct Keeper {
    pub(super) host: Weak<HostContext>,
    pub(super) sandbox: Weak<Sandbox>,
    pub(super) instance: Arc<dyn Instance>,
    pub(super) journal: Arc<Journal>,
    pub(super) calls: Arc<CallWatch>,
    pub(super) reach: Arc<ModelReach>,
    pub(super) latencies: Arc<Mutex<ModelLatencies>>,
    pub(super) checkpoints: Arc<RequestCheckpoints>,
}

impl TurnKeeper for Keeper {
    type Gate = Gate;

    async fn begin_boundary(
        &self,
        request: &TurnRequest,
        origin: Origin,
    ) -> Result<EndOfTurn<Gate>, ProxyError> {
        let turn = self.build_turn(request)?;
        let (store, sandbox) = (&turn.instance.host.store, &turn.instance.sandbox);
        let call = origin
            .peer
            .map(|_| self.calls.begin_call(request.name.0, CallKind::Step));
        let under_way = self.wait_for_planned_stop(sandbox).await?;
        if !self.journal.is_loaded() {
            // A restored agent may ask before its restore is complete.
            let _state = sandbox.lock_turn_state().await;
            self.journal.load(store).await?;
        }
        let found = self.journal.find_answer(store, request).await?;
        let is_in_checkpoint = call.as_ref().is_some_and(|call| call.is_in_checkpoint);
        let pending = match found.as_ref().map(|found| found.asker) {
            // It needs no checkpoint: an agent restored from the last one asks again.
            Some(Asker::EarlierCopy) => sandbox.order().add_replay(),
            None if origin.has_earlier_call && is_in_checkpoint => sandbox.order().add_replay(),
            Some(Asker::ThisCopy) | None => self.checkpoints.join(&turn),
        };
        let (claim, journaled) = found.map(|found| (found.claim, found.answer)).unzip();
        let gate = Gate {
            _work: sandbox.sleep.begin_work(),
            call,
            _under_way: under_way,
            pending,
            head: None,
            entry: JournalEntry::new(turn, claim),
            checkpoints: self.checkpoints.clone(),
            latencies: self.latencies.clone(),
            peer: origin.peer,
            gone: CancellationToken::new().drop_guard(),
        };
        Ok(EndOfTurn { gate, journaled })
    }

    fn begin_request(&self) -> Box<dyn Send> {
        Box::new(
            self.sandbox
                .upgrade()
                .map(|sandbox| sandbox.sleep.begin_work()),
        )
    }

    fn begin_call(&self, name: Option<CallName>) -> OpenCall {
        let name = name.map_or(UNREAD, |name| name.0);
        Box::new(self.calls.begin_call(name, CallKind::Side))
    }

    fn note_waiting_connection(&self) {
        self.calls.note_waiting_connection();
    }

    fn watch_server(&self, server: ModelServer) -> ServerWatch {
        self.reach.watch_server(server)
    }

    fn count_unrecognized(&self, path: &str) {
        if let Some(sandbox) = self.sandbox.upgrade() {
            let path = shorten(path, MAX_SHOWN_PATH);
            sandbox.metrics().count_unrecognized_request(&path);
        }
    }
}

impl Keeper {
    /// Keeps a request from the model while its instance is about to end: nobody would read the
    /// response. The restored agent asks again.
    async fn wait_for_planned_stop(&self, sandbox: &Sandbox) -> Result<OwnedRwLockReadGuard<()>> {
        if let Ok(share) = sandbox.model_requests.clone().try_read_owned() {
            return Ok(share);
        }
        let share = sandbox.model_requests.clone().read_owned().await;
        if !sandbox.runs_as(&*self.instance) {
            let text = "the sandbox has stopped or moved; ask again";
            return Err(HostError::new(ErrorKind::Unavailable, text));
        }
        Ok(share)
    }

    fn build_turn(&self, request: &TurnRequest) -> Result<Arc<AgentTurn>> {
        let (Some(host), Some(sandbox)) = (self.host.upgrade(), self.sandbox.upgrade()) else {
            return Err(HostError::new(
                ErrorKind::Unavailable,
                "the sandbox has ended",
            ));
        };
        let due = self.latencies.lock().predict_answer(host.engine.now_us());
        Ok(Arc::new(AgentTurn {
            instance: AgentInstance {
                host,
                sandbox,
                handle: self.instance.clone(),
                journal: self.journal.clone(),
            },
            request: request.clone(),
            asked_at: Instant::now(),
            asked_ms: now_ms(),
            priority: Priority::new(due),
        }))
    }
}

impl From<HostError> for ProxyError {
    fn from(e: HostError) -> Self {
        Self::Withheld(e.message)
    }
}
