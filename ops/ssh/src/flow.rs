//! The flow control of a connection. `russh` serves all channels in one loop, and that loop must
//! never wait for a single channel.
//!
//! - Input is always taken. The connection slows the client down while the backlog is large.
//! - Output is handed over only if the client's window has room for it. `russh` forgets its queued
//!   output when a window grows, and any excess would hold up all channels, and their closing.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;
use russh::ChannelId;
use tokio::sync::watch;

const LARGE_BACKLOG_BYTES: usize = 8 << 20;

#[derive(Default)]
pub(crate) struct Flow {
    /// The input of all channels that has not left for the sandbox yet.
    backlog: Arc<AtomicUsize>,
    windows: Mutex<HashMap<ChannelId, Window>>,
}

impl Flow {
    pub(crate) fn has_large_backlog(&self) -> bool {
        self.backlog.load(Relaxed) > LARGE_BACKLOG_BYTES
    }

    /// Counts input until its last copy is dropped.
    pub(crate) fn count_input(&self, data: Bytes) -> Bytes {
        let (backlog, count) = (self.backlog.clone(), data.len());
        backlog.fetch_add(count, Relaxed);
        call_on_drop(data, move || {
            backlog.fetch_sub(count, Relaxed);
        })
    }

    pub(crate) fn open_window(&self, channel: ChannelId) -> Window {
        self.windows.lock().entry(channel).or_default().clone()
    }

    pub(crate) fn forget_window(&self, channel: ChannelId) {
        self.windows.lock().remove(&channel);
    }

    /// Notes that the client has room for `bytes` beyond the output that has left.
    pub(crate) fn set_window(&self, channel: ChannelId, bytes: u32) {
        if let Some(window) = self.windows.lock().get(&channel) {
            window.set(bytes as usize);
        }
    }
}

/// The room that a client has for the output of one channel.
#[derive(Clone, Default)]
pub(crate) struct Window(watch::Sender<Room>);

#[derive(Default)]
struct Room {
    /// Unknown until the client first widens the window. Up to then, `russh` counts right.
    granted: Option<usize>,
    /// Output that waits for the loop of `russh`.
    queued: usize,
}

impl Room {
    fn count_free(&self) -> usize {
        self.granted
            .map_or(usize::MAX, |granted| granted.saturating_sub(self.queued))
    }
}

impl Window {
    fn set(&self, bytes: usize) {
        self.0.send_modify(|room| room.granted = Some(bytes));
    }

    /// Waits for room, and takes at most `limit` bytes from the start of `data`. They count as sent
    /// once they are dropped.
    pub(crate) async fn take(&self, data: &mut Bytes, limit: usize) -> Bytes {
        let mut changes = self.0.subscribe();
        let has_room = changes.wait_for(|room| room.count_free() > 0);
        let free = has_room.await.map_or(0, |room| room.count_free());
        let count = free.min(limit).min(data.len());
        self.0.send_modify(|room| room.queued += count);
        let window = self.clone();
        call_on_drop(data.split_to(count), move || {
            window.0.send_modify(|room| {
                room.queued -= count;
                room.granted = room.granted.map(|granted| granted.saturating_sub(count));
            });
        })
    }
}

fn call_on_drop(data: Bytes, call: impl FnMut() + Send + 'static) -> Bytes {
    Bytes::from_owner(WatchedBytes { data, call })
}

struct WatchedBytes<F: FnMut()> {
    data: Bytes,
    call: F,
}

impl<F: FnMut()> AsRef<[u8]> for WatchedBytes<F> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl<F: FnMut()> Drop for WatchedBytes<F> {
    fn drop(&mut self) {
        (self.call)();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn backlog_shrinks_when_the_last_copy_of_its_bytes_is_dropped() {
        let flow = Flow::default();
        let counted = flow.count_input(vec![0; LARGE_BACKLOG_BYTES + 1].into());
        let part = counted.slice(..1);
        drop(counted);
        assert!(flow.has_large_backlog());
        drop(part);
        assert!(!flow.has_large_backlog());
    }

    #[test]
    fn queued_output_counts_against_a_window_that_has_grown() {
        let (window, mut data) = (Window::default(), Bytes::from(vec![0; 100]));
        let mut take = || window.take(&mut data, 8).now_or_never();
        let queued = take().unwrap();
        window.set(10);
        assert_eq!((queued.len(), take().unwrap().len()), (8, 2));
        drop(queued);
        assert_eq!(take(), None);
        window.set(3);
        assert_eq!(take().unwrap().len(), 3);
    }
}
