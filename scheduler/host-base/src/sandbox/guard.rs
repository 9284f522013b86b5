//! The right to capture a sandbox. Operations and interval checkpoints get it from
//! [`Sandbox::begin_turn`] before they end a turn.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use tidepool_scheduler_core::turn::Occasion;
use tokio::sync::MutexGuard;

use crate::sandbox::order::Boundary;
use crate::sandbox::{Sandbox, TurnState};

const HEAD_POLL: Duration = Duration::from_millis(100);

/// The right to capture a sandbox, and its locked state.
pub struct TurnGuard<'a> {
    // Unlocked before the boundary ends, so that the next turn finds the state free.
    pub state: MutexGuard<'a, TurnState>,
    pub boundary: Boundary,
}

impl Deref for TurnGuard<'_> {
    type Target = TurnState;

    fn deref(&self) -> &TurnState {
        &self.state
    }
}

impl DerefMut for TurnGuard<'_> {
    fn deref_mut(&mut self) -> &mut TurnState {
        &mut self.state
    }
}

impl Sandbox {
    /// Waits until the sandbox may be captured, and locks its state.
    pub async fn begin_turn(&self) -> TurnGuard<'_> {
        self.begin_turn_for(Occasion::Command).await
    }

    /// As [`Self::begin_turn`], for a checkpoint that nobody has asked for. It waits while a
    /// client has half a response.
    pub(crate) async fn begin_own_turn(&self) -> TurnGuard<'_> {
        loop {
            while self.order.has_passed_head() {
                tokio::time::sleep(HEAD_POLL).await;
            }
            self.wait_for_writes().await;
            let guard = self.begin_turn_for(Occasion::Interval).await;
            if !self.order.has_passed_head() {
                return guard;
            }
        }
    }

    /// As [`Self::begin_turn`]. The occasion decides how long the capture waits for answers.
    pub async fn begin_turn_for(&self, occasion: Occasion) -> TurnGuard<'_> {
        let boundary = self.order.add_boundary_for(occasion);
        // Wait first, then lock: a pending answer needs the state lock to finish.
        boundary.begin_capture().await;
        TurnGuard {
            state: self.turn_state.lock().await,
            boundary,
        }
    }
}
