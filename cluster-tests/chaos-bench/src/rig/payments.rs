//! A server on the client's machine that counts the writes of sandboxes with a ledger.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_cluster_tests::network::run_in;

use crate::violation::{Checked, Kind};

/// The server has no TLS, so this must never reach it.
pub(crate) const SECRET_VALUE: &str = "value-of-the-secret";
const POLL: Duration = Duration::from_millis(20);
const PATIENCE: Duration = Duration::from_secs(300);

/// The arrivals of each key.
type Counts = Mutex<HashMap<String, u32>>;

/// Serves port 80 until it is dropped.
pub(crate) struct Payments {
    counts: Arc<Counts>,
    /// The keys that must not arrive.
    withheld: Mutex<HashSet<String>>,
}

impl Payments {
    pub(crate) fn start(netns: &File) -> Self {
        let listener = run_in(netns, || TcpListener::bind("0.0.0.0:80")).expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let counts = Arc::default();
        let weak = Arc::downgrade(&counts);
        std::thread::spawn(move || accept_all(&listener, &weak));
        Self {
            counts,
            withheld: Mutex::new([SECRET_VALUE.into()].into()),
        }
    }

    pub(crate) fn has_arrived(&self, key: &str) -> bool {
        self.counts.lock().contains_key(key)
    }

    pub(crate) fn withhold(&self, key: &str) {
        self.withheld.lock().insert(key.into());
    }

    /// Lets a withheld write arrive from now on.
    pub(crate) fn release(&self, key: &str) -> Checked {
        self.check()?;
        self.withheld.lock().remove(key);
        Ok(())
    }

    pub(crate) fn check(&self) -> Checked {
        if let Some(key) = self
            .withheld
            .lock()
            .iter()
            .find(|key| self.has_arrived(key))
        {
            return Err(Kind::RunsUnasked.with(format!("{key} has reached the server")));
        }
        match self.counts.lock().iter().find(|(_, count)| **count > 1) {
            Some((key, count)) => {
                Err(Kind::RunsTwice.with(format!("the write of {key} arrived {count} times")))
            }
            None => Ok(()),
        }
    }
}

fn accept_all(listener: &TcpListener, counts: &Weak<Counts>) {
    while let Some(counts) = counts.upgrade() {
        match listener.accept() {
            Ok((stream, _)) => drop(std::thread::spawn(move || respond(&stream, &counts))),
            Err(_) => std::thread::sleep(POLL),
        }
    }
}

fn respond(mut stream: &TcpStream, counts: &Counts) -> io::Result<()> {
    stream.set_read_timeout(Some(PATIENCE))?;
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
    let path = head.split(' ').nth(1).ok_or(io::ErrorKind::UnexpectedEof)?;
    let secret = head.contains(SECRET_VALUE).then_some(SECRET_VALUE);
    for key in path.strip_prefix('/').into_iter().chain(secret) {
        *counts.lock().entry(key.to_owned()).or_default() += 1;
    }
    stream.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
}
