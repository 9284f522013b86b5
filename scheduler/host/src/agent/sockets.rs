//! Waiting until an agent has taken its answer out of the kernel. `gate.rs` waits here.
//!
//! A checkpoint keeps no bytes that lie in a TCP socket. Taken too early, it would hold an agent
//! with half an answer.

use std::time::{Duration, Instant};

use tidepool_scheduler_core::agents::PROXY_PORT;

/// Other answers wait this long for one that its agent does not read.
pub(super) const STALL_TIME: Duration = Duration::from_millis(500);
const FIRST_POLL: Duration = Duration::from_millis(10);
const LONGEST_POLL: Duration = Duration::from_secs(1);
/// An agent may leave the end mark of a chunked body unread for ever.
const END_MARK_BYTES: u64 = "\r\n0\r\n\r\n".len() as u64;
const END_MARK_TIME: Duration = Duration::from_secs(2);

/// Waits until no bytes of the proxy are queued for the agent's `port` in the network namespace of
/// `pid`. A process that is gone counts as having read them. Calls `on_stall` if they stay.
pub(super) async fn wait_until_read(pid: u32, port: u16, on_stall: impl Fn()) {
    let since = Instant::now();
    loop {
        // Sleep first: the server may not have written the last part yet.
        tokio::time::sleep((since.elapsed() / 4).clamp(FIRST_POLL, LONGEST_POLL)).await;
        let waited = since.elapsed();
        let unread = tokio::task::spawn_blocking(move || count_unread_bytes(pid, port));
        match unread.await.unwrap_or(0) {
            0 => return,
            1..=END_MARK_BYTES if waited > END_MARK_TIME => return,
            bytes if bytes > END_MARK_BYTES && waited > STALL_TIME => on_stall(),
            _ => {}
        }
    }
}

fn count_unread_bytes(pid: u32, port: u16) -> u64 {
    let mut queues = Vec::new();
    // An agent may reach the proxy's IPv4 address from an IPv6 socket.
    for table in ["tcp", "tcp6"] {
        if queues.len() < 2 {
            let lines = std::fs::read_to_string(format!("/proc/{pid}/net/{table}"));
            let lines = lines.unwrap_or_default();
            queues.extend(lines.lines().filter_map(|line| read_queue(line, port)));
        }
    }
    queues.iter().sum()
}

/// Returns the bytes queued from the proxy to the agent's `port`, if a line of `/proc/net/tcp`
/// shows one end of their connection.
fn read_queue(line: &str, port: u16) -> Option<u64> {
    let fields: Vec<&str> = line.split_whitespace().take(5).collect();
    let [_, local, remote, _, queues] = fields[..] else {
        return None;
    };
    let read_port = |address: &str| u16::from_str_radix(address.rsplit(':').next()?, 16).ok();
    let (unsent, unread) = queues.split_once(':')?;
    let bytes = match (read_port(local)?, read_port(remote)?) {
        (PROXY_PORT, remote) if remote == port => unsent,
        (local, PROXY_PORT) if local == port => unread,
        _ => return None,
    };
    u64::from_str_radix(bytes, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_from_the_proxy_to_this_connection_count() {
        let (proxy, agent, other) = ("0100007F:1CFE", "0100007F:A001", "0100007F:A002");
        let read = |local, remote| {
            let line = format!(" 1: {local} {remote} 01 00000010:00000020 00:00000000");
            read_queue(&line, 0xA001)
        };
        assert_eq!(read(proxy, agent), Some(16));
        assert_eq!(read(agent, proxy), Some(32));
        assert_eq!((read(proxy, other), read(other, proxy)), (None, None));
    }
}
