//! Responses whose client hung up before it could act on them. They are read to their end and
//! journaled, so that the client's retry costs no second generation. `turns` calls both sides.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::sent_calls::Call;
use crate::{AnswerGate, Meaning};

/// Beyond this many in one sandbox, the oldest one is cancelled.
const MAX_ABANDONED: usize = 64;
/// The model has this long to finish a response that nobody waits for.
const ABANDONED_TIME: Duration = Duration::from_secs(30 * 60);

/// Gives a call to a retry. Dropping it tells the retry to look into the journal.
type Handover = oneshot::Sender<Call>;

/// The abandoned responses of one instance that are not journaled yet.
#[derive(Default)]
pub(crate) struct AbandonedResponses(Mutex<VecDeque<(Meaning, oneshot::Sender<Handover>)>>);

impl AbandonedResponses {
    /// Keeps a response until a retry takes it over, until it is journaled, or until
    /// `instance_end`.
    pub(crate) fn keep(
        &self,
        meaning: Meaning,
        call: Call,
        gate: impl AnswerGate,
        instance_end: CancellationToken,
    ) {
        let (ask, mut asked) = oneshot::channel::<Handover>();
        let mut waiting = self.0.lock();
        waiting.retain(|(_, ask)| !ask.is_closed());
        if waiting.len() == MAX_ABANDONED {
            waiting.pop_front();
        }
        waiting.push_back((meaning, ask));
        tasks::spawn(async move {
            let (dismissal, mut kept) = (call.dismissal.clone(), Some(call));
            let answer = async {
                let generation = &mut kept.as_mut()?.generation;
                let handover = tokio::select! {
                    biased;
                    () = instance_end.cancelled() => return None,
                    answer = generation.wait_for_answer() => return answer,
                    handover = &mut asked => handover.ok()?,
                    () = dismissal.cancelled() => return None,
                    () = tokio::time::sleep(ABANDONED_TIME) => return None,
                };
                let _ = handover.send(kept.take_if(|call| call.generation.begin_retry())?);
                None
            };
            // `asked` lives until this returns, so a retry waits for the journal.
            gate.abandon(answer).await;
        });
    }

    /// Takes over an abandoned response that the model still writes. If the response is complete,
    /// waits until it is journaled and returns `None`.
    pub(crate) async fn take_over(&self, meaning: Meaning) -> Option<Call> {
        let (_, ask) = {
            let mut waiting = self.0.lock();
            let is_match = |(m, ask): &(_, oneshot::Sender<_>)| *m == meaning && !ask.is_closed();
            let at = waiting.iter().position(is_match)?;
            waiting.remove(at)?
        };
        let (handover, taken) = oneshot::channel();
        ask.send(handover).ok()?;
        taken.await.ok()
    }
}
