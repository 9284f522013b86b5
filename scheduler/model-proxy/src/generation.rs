//! A response while it arrives from the model. A [`Feed`] writes it, whatever its client does, and
//! `delivery` reads it as a [`Generation`]. So a retry can take over where a client hung up.

use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use http::{Response, response};
use http_body_util::BodyExt;
use tokio::sync::watch;

use crate::api::ModelApi;
use crate::budget::Reservation;
use crate::events::EarlyText;
use crate::framing::Framing;
use crate::overflow::{Overflow, OverflowWriter};
use crate::{Answer, AnswerHead, Body, MAX_BODY, ProxyError};

/// Providers send keep-alives more often. A body that is silent for so long is taken for dead.
const STALL_TIME: Duration = Duration::from_secs(60);

/// A whole body, and the time at which it ended.
#[derive(Clone)]
pub(crate) struct Completion {
    /// If an overflow follows, even this part is too large for the journal.
    pub(crate) body: Bytes,
    pub(crate) overflow: Option<Overflow>,
    pub(crate) at: Instant,
}

struct Progress {
    api: ModelApi,
    head: Option<response::Parts>,
    early: EarlyText,
    /// The body so far. It moves to `end` if it is completed.
    body: BytesMut,
    overflow: Option<OverflowWriter>,
    /// The length of the body with its overflow.
    len: usize,
    heard_at: Instant,
    end: Option<Result<Completion, ProxyError>>,
    memory: Reservation,
}

impl Progress {
    fn read_body(&self) -> &[u8] {
        match &self.end {
            Some(Ok(completion)) => &completion.body,
            _ => &self.body,
        }
    }

    fn append(&mut self, data: &[u8]) -> Result<(), ProxyError> {
        if self.body.len() > MAX_BODY && self.overflow.is_none() {
            self.overflow = Some(OverflowWriter::new(&mut self.memory)?);
        }
        if let Some(overflow) = &mut self.overflow {
            overflow.append(data, &mut self.memory)?;
        } else {
            self.memory.grow(data.len())?;
            self.body.extend_from_slice(data);
            self.early.scan(&self.body);
        }
        self.len += data.len();
        self.heard_at = Instant::now();
        Ok(())
    }

    fn complete(&mut self) -> Result<Completion, ProxyError> {
        Ok(Completion {
            overflow: (self.overflow.take().map(OverflowWriter::finish)).transpose()?,
            body: self.body.split().freeze(),
            at: Instant::now(),
        })
    }
}

/// The writing end of a response. Dropping it before its end breaks the response off.
pub(crate) struct Feed(watch::Sender<Progress>);

impl Feed {
    pub(crate) fn new(api: ModelApi, memory: Reservation) -> (Self, Generation) {
        let (feed, progress) = watch::channel(Progress {
            api,
            head: None,
            early: EarlyText::new(api, Framing::Opaque),
            body: BytesMut::new(),
            overflow: None,
            len: 0,
            heard_at: Instant::now(),
            end: None,
            memory,
        });
        let generation = Generation {
            progress,
            retried_at: None,
        };
        (Self(feed), generation)
    }

    pub(crate) fn set_head(&self, head: response::Parts) {
        self.0.send_modify(|progress| {
            progress.early = EarlyText::new(progress.api, Framing::from_headers(&head.headers));
            progress.heard_at = Instant::now();
            progress.head = Some(head);
        });
    }

    pub(crate) fn has_head(&self) -> bool {
        self.0.borrow().head.is_some()
    }

    /// Adds to the body. Returns false if the response has failed, since it exceeds a limit.
    pub(crate) fn push(&self, data: &[u8]) -> bool {
        self.0.send_modify(|progress| {
            if progress.end.is_none() {
                progress.end = progress.append(data).err().map(Err);
            }
        });
        self.0.borrow().end.is_none()
    }

    pub(crate) fn complete(self) {
        self.0.send_modify(|progress| {
            if progress.end.is_none() {
                progress.end = Some(progress.complete());
            }
        });
    }

    fn fail(&self, error: ProxyError) {
        self.0
            .send_modify(|progress| _ = progress.end.get_or_insert(Err(error)));
    }

    /// Writes a journaled answer.
    pub(crate) fn replay(self, answer: &Answer) {
        self.set_head(answer.head.to_replay());
        self.push(&answer.body);
        self.complete();
    }

    /// Writes an HTTP response. Cancels its request once no [`Generation`] is left.
    pub(crate) async fn copy(
        self,
        response: impl Future<Output = Result<Response<Body>, ProxyError>>,
    ) {
        let copy = async {
            let (head, mut body) = response.await?.into_parts();
            self.set_head(head);
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(ProxyError::broken)?;
                if frame.data_ref().is_some_and(|data| !self.push(data)) {
                    break;
                }
            }
            Ok(())
        };
        let copied = tokio::select! {
            copied = copy => copied,
            () = self.0.closed() => return,
        };
        match copied {
            Ok(()) => self.complete(),
            Err(e) => self.fail(e),
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.fail(ProxyError::broken("the model's service hung up"));
    }
}

/// A reading end of a response.
#[derive(Clone)]
pub(crate) struct Generation {
    progress: watch::Receiver<Progress>,
    /// The time at which a retry last took it over.
    retried_at: Option<Instant>,
}

/// The state of a body at one moment.
pub(crate) struct Snapshot {
    /// The bytes that may pass now, from the offset that was asked for.
    pub(crate) early: Bytes,
    pub(crate) has_events: bool,
    /// The length of the body so far, with the part that has to wait.
    pub(crate) len: usize,
    pub(crate) end: Option<Result<Completion, ProxyError>>,
}

impl Generation {
    pub(crate) fn api(&self) -> ModelApi {
        self.progress.borrow().api
    }

    pub(crate) async fn wait_for_head(&mut self) -> Result<response::Parts, ProxyError> {
        let has_begun = |progress: &Progress| progress.head.is_some() || progress.end.is_some();
        let _ = self.progress.wait_for(has_begun).await;
        let progress = self.progress.borrow();
        match (&progress.head, &progress.end) {
            (Some(head), _) => Ok(head.clone()),
            (None, Some(Err(e))) => Err(e.clone()),
            (None, _) => Err(ProxyError::broken("the response has no head")),
        }
    }

    pub(crate) async fn wait_for_end(&mut self) -> Result<Completion, ProxyError> {
        let _ = self.progress.wait_for(|p| p.end.is_some()).await;
        let end = self.progress.borrow().end.clone();
        end.expect("a feed sets the end when it is dropped")
    }

    /// Waits for a change since the last snapshot.
    pub(crate) async fn wait_for_change(&mut self) {
        let _ = self.progress.changed().await;
    }

    /// Returns whether the model has sent anything since `time` that lies beyond `offset`.
    pub(crate) fn has_news(&self, offset: usize, time: Instant) -> bool {
        let progress = self.progress.borrow();
        progress.len > offset && progress.heard_at > time
    }

    pub(crate) fn refine_framing(&self, framing: Framing) -> Framing {
        framing.refine(self.progress.borrow().read_body())
    }

    pub(crate) fn has_body(&self, body: &[u8]) -> bool {
        matches!(&self.progress.borrow().end, Some(Ok(own)) if own.body == body)
    }

    pub(crate) fn find_completion_time(&self) -> Option<Instant> {
        Some(self.progress.borrow().end.as_ref()?.as_ref().ok()?.at)
    }

    pub(crate) fn take_snapshot(&mut self, offset: usize, holds_whole: bool) -> Snapshot {
        let progress = self.progress.borrow_and_update();
        let body = progress.read_body();
        let early_len = if holds_whole {
            progress.early.count_opening()
        } else {
            progress.early.len()
        };
        Snapshot {
            early: Bytes::copy_from_slice(&body[offset..early_len]),
            has_events: progress.early.has_events(),
            len: progress.len,
            end: progress.end.clone(),
        }
    }

    /// Waits for the answer to journal and the time of its completion. `None` for an error.
    pub(crate) async fn wait_for_answer(&mut self) -> Option<(Answer, Instant)> {
        let head = self.wait_for_head().await.ok();
        let head = AnswerHead::new(&head.filter(|head| head.status.is_success())?);
        let Completion { body, at, .. } = self.wait_for_end().await.ok()?;
        Some((Answer { head, body }, at))
    }

    /// Returns false if it has failed, or if the model has been silent for long within the body.
    pub(crate) fn is_sound(&self) -> bool {
        let progress = self.progress.borrow();
        let is_success = |head: &response::Parts| head.status.is_success();
        progress.head.as_ref().is_none_or(is_success)
            && match &progress.end {
                Some(end) => end.is_ok(),
                None => progress.head.is_none() || progress.heard_at.elapsed() <= STALL_TIME,
            }
    }

    /// Hands it to a retry. Returns false if it is not sound, or if the model has been silent all
    /// through the last retry.
    pub(crate) fn begin_retry(&mut self) -> bool {
        let heard_at = self.progress.borrow().heard_at;
        let last_retry = self.retried_at.replace(Instant::now());
        self.is_sound() && last_retry.is_none_or(|at| heard_at > at)
    }
}
