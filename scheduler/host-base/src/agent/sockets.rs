//! Waiting until an agent has taken its answer out of the kernel. `gate.rs` waits here.
//!
//! A checkpoint keeps no bytes that lie in a TCP socket. Taken too early, it would hold an agent
//! with half an answer.

use std::time::{Duration, Instant};

use tidepool_model_proxy::Peer;
use tidepool_scheduler_core::agents::PROXY_PORT;

use crate::backend::instance::Instance;

/// Other answers wait this long for one that its agent does not read.
pub(super) const STALL_TIME: Duration = Duration::from_millis(500);
const FIRST_POLL: Duration = Duration::from_millis(10);
const LONGEST_POLL: Duration = Duration::from_secs(1);
/// An agent may leave the end mark of a chunked body unread for ever.
const END_MARK_BYTES: u64 = "\r\n0\r\n\r\n".len() as u64;
const END_MARK_TIME: Duration = Duration::from_secs(2);

/// Waits until no bytes of the proxy are queued for the agent's connection. An instance that is
/// gone counts as having read them. Calls `on_stall` if they stay.
pub(super) async fn wait_until_read(instance: &dyn Instance, peer: Peer, on_stall: impl Fn()) {
    let server_port = peer.server_port.unwrap_or(PROXY_PORT);
    let since = Instant::now();
    loop {
        // Sleep first: the server may not have written the last part yet.
        tokio::time::sleep((since.elapsed() / 4).clamp(FIRST_POLL, LONGEST_POLL)).await;
        let waited = since.elapsed();
        match instance.count_unread_bytes(server_port, peer.port).await {
            0 => return,
            1..=END_MARK_BYTES if waited > END_MARK_TIME => return,
            bytes if bytes > END_MARK_BYTES && waited > STALL_TIME => on_stall(),
            _ => {}
        }
    }
}
