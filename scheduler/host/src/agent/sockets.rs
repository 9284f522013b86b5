//! Waiting until an agent has taken its answer out of the kernel. `gate.rs` waits here.
//!
//! A checkpoint keeps no bytes that lie in a TCP socket. Taken too early, it would hold an agent
//! with half an answer.

use std::time::{Duration, Instant};

use tidepool_scheduler_core::agents::PROXY_PORT;

const POLL: Duration = Duration::from_millis(10);
/// An agent may leave the end of a body unread for ever.
const READ_TIME: Duration = Duration::from_secs(2);

/// Waits until no bytes of the proxy are queued in the network namespace of `pid`. Returns false if
/// some stay there. A process that is gone counts as having read them.
pub(super) async fn wait_until_read(pid: u32) -> bool {
    let until = Instant::now() + READ_TIME;
    while Instant::now() < until {
        // Sleep first: the server may not have written the last part yet.
        tokio::time::sleep(POLL).await;
        let table = tokio::fs::read_to_string(format!("/proc/{pid}/net/tcp")).await;
        if !table.is_ok_and(|table| table.lines().any(has_unread_answer)) {
            return true;
        }
    }
    false
}

/// Returns whether a line of `/proc/net/tcp` shows bytes queued from the proxy to an agent.
fn has_unread_answer(line: &str) -> bool {
    let fields: Vec<&str> = line.split_whitespace().take(5).collect();
    let [_, local, remote, _, queues] = fields[..] else {
        return false;
    };
    // `queues` is `unsent:unread`, in hexadecimal bytes.
    let port = format!(":{PROXY_PORT:04X}");
    local.ends_with(&port) && !queues.starts_with("00000000:")
        || remote.ends_with(&port) && !queues.ends_with(":00000000")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bytes_from_the_proxy_to_an_agent_count() {
        let (proxy, agent) = ("0100007F:1CFE", "0100007F:A001");
        let (unsent, unread) = ("00000010:00000000", "00000000:00000010");
        let check = |local, remote, queues| {
            has_unread_answer(&format!(" 1: {local} {remote} 01 {queues} 00:00000000"))
        };
        assert!(check(proxy, agent, unsent) && check(agent, proxy, unread));
        assert!(!check(proxy, agent, unread) && !check(agent, proxy, unsent));
    }
}
