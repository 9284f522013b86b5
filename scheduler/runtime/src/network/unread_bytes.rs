//! Reads the queues of a TCP connection in a sandbox, for the back ends.

/// Counts the bytes from `server` to the client at `port`, in the network namespace of `pid`.
pub fn count_unread_bytes(pid: u32, server: u16, port: u16) -> u64 {
    let mut queues = Vec::new();
    // A client may reach the server's IPv4 address from an IPv6 socket.
    for table in ["tcp", "tcp6"] {
        if queues.len() < 2 {
            let lines = std::fs::read_to_string(format!("/proc/{pid}/net/{table}"));
            let lines = lines.unwrap_or_default();
            queues.extend(
                lines
                    .lines()
                    .filter_map(|line| read_queue(line, server, port)),
            );
        }
    }
    queues.iter().sum()
}

/// Returns the bytes queued from `server` to the client's `port`, if a line of `/proc/net/tcp`
/// shows one end of their connection.
fn read_queue(line: &str, server: u16, port: u16) -> Option<u64> {
    let fields: Vec<&str> = line.split_whitespace().take(5).collect();
    let [_, local, remote, _, queues] = fields[..] else {
        return None;
    };
    let read_port = |address: &str| u16::from_str_radix(address.rsplit(':').next()?, 16).ok();
    let (unsent, unread) = queues.split_once(':')?;
    let bytes = match (read_port(local)?, read_port(remote)?) {
        ends if ends == (server, port) => unsent,
        ends if ends == (port, server) => unread,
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
            read_queue(&line, 0x1CFE, 0xA001)
        };
        assert_eq!(read(proxy, agent), Some(16));
        assert_eq!(read(agent, proxy), Some(32));
        assert_eq!((read(proxy, other), read(other, proxy)), (None, None));
    }
}
