//! Counters and statistics of a node, read by `Node::stats` and by status requests.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

/// A node's statistics.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct NodeStats {
    /// Chunks in the shards of which this node has a replica.
    pub chunks: u64,
    /// Size of their bodies, in bytes.
    pub chunk_bytes: u64,
    /// Every replica on this node knows a leader, or lacks one only for a moment.
    pub ready: bool,
    /// Writes are refused because the disk is full.
    pub full: bool,
    /// Free disk space, in bytes.
    pub free_bytes: u64,
    /// Damaged bodies and records found.
    pub corruptions: u64,
    /// Refused connections and requests: invalid certificates, frames or messages.
    pub refused: u64,
    /// Answered requests, including errors.
    pub requests: u64,
    /// Messages to other nodes that were dropped: not connected, or too many waiting.
    pub messages_dropped: u64,
    /// Bodies that leaders pushed here before an entry needed them.
    pub bodies_pushed: u64,
    /// Bodies fetched because an entry or a raft snapshot needed them.
    pub bodies_fetched: u64,
}

/// Counters and flags that all parts of a node update.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    ready: AtomicBool,
    stalled: AtomicBool,
    low_space: AtomicBool,
    corruptions: AtomicU64,
    last_corruption_ms: AtomicU64,
    refused: AtomicU64,
    requests: AtomicU64,
    pushed_bodies: AtomicU64,
    fetched_bodies: AtomicU64,
}

impl Counters {
    pub(crate) fn set_ready(&self, ready: bool) {
        self.ready.store(ready, Relaxed);
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.ready.load(Relaxed)
    }

    pub(crate) fn set_stalled(&self, stalled: bool) {
        self.stalled.store(stalled, Relaxed);
    }

    /// Whether the raft core waits for disk space.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.load(Relaxed)
    }

    pub(crate) fn set_low_space(&self, low: bool) {
        self.low_space.store(low, Relaxed);
    }

    /// Whether the raft core knows that this node has too little space to lead.
    pub(crate) fn has_low_space(&self) -> bool {
        self.low_space.load(Relaxed)
    }

    pub(crate) fn add_corruption(&self) {
        self.corruptions.fetch_add(1, Relaxed);
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_ms = now.map_or(0, |now| now.as_millis() as u64);
        self.last_corruption_ms.store(now_ms, Relaxed);
    }

    /// Returns 0 if this process has found no damage.
    pub(crate) fn last_corruption_ms(&self) -> u64 {
        self.last_corruption_ms.load(Relaxed)
    }

    pub(crate) fn corruptions(&self) -> u64 {
        self.corruptions.load(Relaxed)
    }

    pub(crate) fn add_refused(&self) {
        self.refused.fetch_add(1, Relaxed);
    }

    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    pub(crate) fn add_request(&self) {
        self.requests.fetch_add(1, Relaxed);
    }

    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Relaxed)
    }

    pub(crate) fn add_pushed_bodies(&self, count: usize) {
        self.pushed_bodies.fetch_add(count as u64, Relaxed);
    }

    pub(crate) fn pushed_bodies(&self) -> u64 {
        self.pushed_bodies.load(Relaxed)
    }

    pub(crate) fn add_fetched_bodies(&self, count: usize) {
        self.fetched_bodies.fetch_add(count as u64, Relaxed);
    }

    pub(crate) fn fetched_bodies(&self) -> u64 {
        self.fetched_bodies.load(Relaxed)
    }
}
