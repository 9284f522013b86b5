//! A server that counts in its memory, so that tests can tell whether memory has survived.

use crate::TestHost;
use crate::output::stdout_of;

const START: &str = r#"python3 -c '
import itertools, os, socket
server = socket.create_server(("127.0.0.1", 8000))
for n in itertools.count(1) if os.fork() == 0 else []:
    with server.accept()[0] as peer:
        peer.sendall(b"%d" % n)' >/dev/null 2>&1"#;
/// A script that prints the next number.
pub const ASK: &str = "bash -c 'cat </dev/tcp/127.0.0.1/8000'";

/// Starts the server in a sandbox, and lets it count to 1.
pub fn start_counter(host: &TestHost, sandbox: &str) {
    host.exec(sandbox, START);
    assert_eq!(ask_counter(host, sandbox), Some(1));
}

/// Returns the next number, or `None` if the server is gone.
pub fn ask_counter(host: &TestHost, sandbox: &str) -> Option<u64> {
    stdout_of(&host.try_exec(sandbox, ASK)).parse().ok()
}
