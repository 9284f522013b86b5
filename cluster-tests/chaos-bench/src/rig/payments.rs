//! A server on the client's machine that counts the writes of sandboxes with a ledger.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_cluster_tests::network::run_in;

use crate::violation::{Checked, Kind};

const POLL: Duration = Duration::from_millis(20);
const PATIENCE: Duration = Duration::from_secs(300);

/// The arrivals of each path.
type Counts = Mutex<HashMap<String, u32>>;

/// Serves port 80 until it is dropped.
pub(crate) struct Payments(Arc<Counts>);

impl Payments {
    pub(crate) fn start(netns: &File) -> Self {
        let listener = run_in(netns, || TcpListener::bind("0.0.0.0:80")).expect("a free port");
        listener.set_nonblocking(true).expect("a socket");
        let counts = Arc::default();
        let weak = Arc::downgrade(&counts);
        std::thread::spawn(move || accept_all(&listener, &weak));
        Self(counts)
    }

    pub(crate) fn has_arrived(&self, key: &str) -> bool {
        self.0.lock().contains_key(&format!("/{key}"))
    }

    pub(crate) fn check(&self) -> Checked {
        match self.0.lock().iter().find(|(_, count)| **count > 1) {
            Some((path, count)) => {
                Err(Kind::RunsTwice.with(format!("the write to {path} arrived {count} times")))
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
    *counts.lock().entry(path.to_owned()).or_default() += 1;
    stream.write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")
}
