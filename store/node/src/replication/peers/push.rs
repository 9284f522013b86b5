//! Pushes new bodies to followers while the leader writes them itself, so that all disks write at
//! the same time.
//!
//! A push is only an optimisation and may be dropped at any point. Followers fetch missing bodies
//! ([`super::transport`]), but first wait briefly for arriving pushes of the same names.
//!
//! A push is one stream: a frame with a [`PushHead`], then the bodies.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message as _;
use quinn::{Connection, SendStream};
use tidepool_proto::ChunkName;
use tidepool_proto::wire::{MAX_FRAME, MAX_NAMES, join_names, split_names};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::messages::PushHead;

/// Kind of a stream that carries a push.
pub(super) const PUSH: u8 = 3;
/// Stream priority of pushes, answers and large requests. They yield to raft messages.
pub(super) const BULK_PRIORITY: i32 = -1;
/// Limit of the bodies that wait for one peer, in bytes.
pub(super) const MAX_WAITING_BYTES: u64 = 32 << 20;
/// Size limit of one push, in bytes.
const MAX_PUSH_BYTES: usize = 4 << 20;
/// Limit of the pushes that arrive at a node together, in bytes.
const MAX_ARRIVING_BYTES: usize = 64 << 20;
/// Bytes per semaphore permit.
const PERMIT_BYTES: usize = 4096;

/// A body with its name.
pub(crate) type PushedBody = (ChunkName, Bytes);

/// Sends queued bodies until the connection ends, a few MiB per stream. Returns why it ended.
pub(super) async fn send_pushes(
    connection: Connection,
    mut queue: UnboundedReceiver<PushedBody>,
    waiting_bytes: Arc<AtomicU64>,
) -> String {
    let mut bodies = Vec::new();
    loop {
        if queue.recv_many(&mut bodies, MAX_NAMES).await == 0 {
            return "replaced".into();
        }
        let mut left = bodies.drain(..).peekable();
        while left.peek().is_some() {
            let (mut names, mut lens, mut part) = (Vec::new(), BytesMut::new(), Vec::new());
            let mut bytes = 0;
            while let Some((_, next)) = left.peek()
                && (part.is_empty() || bytes + next.len() <= MAX_PUSH_BYTES)
                && let Some((name, body)) = left.next()
            {
                bytes += body.len();
                names.push(name);
                lens.put_u32_le(body.len() as u32);
                part.push(body);
            }
            let head = PushHead {
                names: join_names(&names),
                lens: lens.freeze(),
            };
            let sent = async {
                let (mut send, _recv) = connection.open_bi().await.map_err(|e| e.to_string())?;
                let _ = send.set_priority(BULK_PRIORITY);
                write_push(&mut send, &head, &mut part).await.ok();
                let _ = send.finish();
                Ok::<_, String>(())
            };
            if let Err(why) = sent.await {
                return why;
            }
            waiting_bytes.fetch_sub(bytes as u64, Relaxed);
        }
    }
}

/// Fails if the receiver stops the stream, which it does when too many pushes arrive.
async fn write_push(
    send: &mut SendStream,
    head: &PushHead,
    bodies: &mut [Bytes],
) -> Result<(), quinn::WriteError> {
    let head = head.encode_to_vec();
    let mut first = Vec::with_capacity(5 + head.len());
    first.push(PUSH);
    first.put_u32_le(head.len() as u32);
    first.extend_from_slice(&head);
    send.write_chunk(first.into()).await?;
    send.write_all_chunks(bodies).await
}

/// The pushes that are arriving at this node, with a limit on their size.
pub(crate) struct IncomingPushes {
    /// A receiver for each arriving name. It closes when the push is over.
    arriving: Mutex<HashMap<ChunkName, watch::Receiver<()>>>,
    permits: Arc<Semaphore>,
}

impl Default for IncomingPushes {
    fn default() -> Self {
        Self {
            arriving: Mutex::default(),
            permits: Arc::new(Semaphore::new(MAX_ARRIVING_BYTES / PERMIT_BYTES)),
        }
    }
}

impl IncomingPushes {
    fn with_arriving<T>(
        &self,
        f: impl FnOnce(&mut HashMap<ChunkName, watch::Receiver<()>>) -> T,
    ) -> T {
        f(&mut self.arriving.lock().unwrap_or_else(PoisonError::into_inner))
    }

    #[cfg(test)]
    pub(super) fn is_idle(&self) -> bool {
        self.with_arriving(|all| all.is_empty())
            && self.permits.available_permits() == MAX_ARRIVING_BYTES / PERMIT_BYTES
    }

    /// Accepts a push, or returns `None` if too many are arriving. An invalid head is an error.
    pub(super) fn accept(self: &Arc<Self>, head: Bytes) -> Result<Option<IncomingPush>, String> {
        let head = PushHead::decode(head).map_err(|e| e.to_string())?;
        let names = split_names(&head.names).map_err(|e| e.to_string())?;
        if names.len() > MAX_NAMES || head.lens.len() != names.len() * 4 {
            return Err("a push whose names and lengths do not match".into());
        }
        let lens = head.lens.as_chunks().0.iter();
        let len = |l: &[u8; 4]| u32::from_le_bytes(*l) as usize;
        let bytes = lens.map(len).fold(0usize, usize::saturating_add);
        if bytes > MAX_FRAME {
            return Err(format!("a push of {bytes} bytes, the limit is {MAX_FRAME}"));
        }
        let units = bytes.div_ceil(PERMIT_BYTES) as u32;
        let Ok(permit) = self.permits.clone().try_acquire_many_owned(units) else {
            return Ok(None);
        };
        let (sender, arriving) = watch::channel(());
        self.with_arriving(|all| {
            for name in &names {
                all.insert(*name, arriving.clone());
            }
        });
        Ok(Some(IncomingPush {
            names,
            lens: head.lens,
            bytes,
            done: arriving,
            pushes: self.clone(),
            _sender: sender,
            _permit: permit,
        }))
    }

    /// Waits for the latest push that is arriving now for each name.
    pub(crate) async fn wait_for(&self, names: &[ChunkName]) {
        let arriving = self.with_arriving(|all| {
            let mut found: Vec<watch::Receiver<()>> = Vec::new();
            for one in names.iter().filter_map(|n| all.get(n)) {
                if !found.last().is_some_and(|f| f.same_channel(one)) {
                    found.push(one.clone());
                }
            }
            found
        });
        for mut one in arriving {
            // Returns when the push drops its sender. Nothing is ever sent.
            let _ = one.changed().await;
        }
    }
}

/// An arriving push. Fetches of its names wait until it is dropped.
pub(crate) struct IncomingPush {
    pub(super) names: Vec<ChunkName>,
    pub(super) lens: Bytes,
    pub(super) bytes: usize,
    done: watch::Receiver<()>,
    pushes: Arc<IncomingPushes>,
    _sender: watch::Sender<()>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for IncomingPush {
    fn drop(&mut self) {
        self.pushes.with_arriving(|all| {
            for name in &self.names {
                // A later push may bring the same name.
                if all.get(name).is_some_and(|a| a.same_channel(&self.done)) {
                    all.remove(name);
                }
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    fn head(names: &[ChunkName], lens: &[u32]) -> Bytes {
        let lens: Vec<u8> = lens.iter().flat_map(|l| l.to_le_bytes()).collect();
        PushHead {
            names: join_names(names),
            lens: lens.into(),
        }
        .encode_to_vec()
        .into()
    }

    fn name(n: u8) -> ChunkName {
        ChunkName([n; 32])
    }

    fn is_over(wait: impl Future) -> bool {
        pin!(wait)
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_ready()
    }

    #[test]
    fn fetch_waits_for_arriving_names_only() {
        let pushes = Arc::new(IncomingPushes::default());
        assert!(is_over(pushes.wait_for(&[name(1)])));
        let first = pushes.accept(head(&[name(1), name(2)], &[5, 6])).unwrap();
        let first = first.unwrap();
        assert_eq!(first.bytes, 11);
        // A second push of the same name: later fetches wait for this one.
        let second = pushes.accept(head(&[name(2)], &[6])).unwrap().unwrap();
        assert!(is_over(pushes.wait_for(&[name(3)])));
        let names = [name(1), name(2)];
        let mut waiting = pin!(pushes.wait_for(&names));
        assert!(!is_over(&mut waiting));
        drop(first);
        assert!(!is_over(&mut waiting), "the second push is still arriving");
        drop(second);
        assert!(is_over(waiting));
        assert!(pushes.with_arriving(|all| all.is_empty()));
    }

    #[test]
    fn invalid_head_is_refused_and_arriving_bytes_are_limited() {
        let pushes = Arc::new(IncomingPushes::default());
        assert!(pushes.accept(Bytes::from_static(b"\xff\xff")).is_err());
        assert!(pushes.accept(head(&[name(1)], &[])).is_err());
        assert!(pushes.accept(head(&[name(1)], &[u32::MAX])).is_err());
        assert!(pushes.accept(head(&[name(1); 3], &[8 << 20; 3])).is_err());
        let taken: Vec<_> = (0..MAX_ARRIVING_BYTES / (8 << 20))
            .map(|n| pushes.accept(head(&[name(n as u8)], &[8 << 20])).unwrap())
            .collect();
        assert!(taken.iter().all(Option::is_some));
        assert!(pushes.accept(head(&[name(99)], &[1])).unwrap().is_none());
        assert_eq!(pushes.with_arriving(|all| all.len()), taken.len());
        drop(taken);
        assert!(pushes.accept(head(&[name(99)], &[1])).unwrap().is_some());
    }
}
