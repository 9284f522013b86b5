//! An imitation of the metadata services of AWS, GCP and Azure, on the loopback of a spot host.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

use serde_json::{Value, json};

use crate::network::{Acceptor, run_in};

/// The values of `--spot` that it serves.
pub const CLOUDS: [&str; 3] = ["aws", "gcp", "azure"];
const AWS_TOKEN: &str = "session";
const AZURE_NAME: &str = "pool_1";
const AZURE_EVENT: &str = "event-1";

pub struct CloudImitation {
    /// The value for `--spot-metadata`.
    pub addr: SocketAddr,
    state: Arc<State>,
    _acceptor: Acceptor,
}

#[derive(Default)]
struct State {
    has_notice: AtomicBool,
    /// Azure's event is a restart in place of an eviction.
    is_restart: AtomicBool,
    is_approved: AtomicBool,
    requests: AtomicUsize,
}

impl CloudImitation {
    pub fn start(netns: &File) -> Self {
        let listener = run_in(netns, || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)));
        let listener = listener.expect("a free port");
        let state = Arc::<State>::default();
        let shared = state.clone();
        Self {
            addr: listener.local_addr().expect("an address"),
            state,
            _acceptor: Acceptor::start(listener, move |stream| {
                let _ = serve(&stream, &shared);
            }),
        }
    }

    /// Gives or withdraws a notice, which has the longest time that its cloud allows.
    pub fn set_notice(&self, has_notice: bool) {
        self.state.has_notice.store(has_notice, SeqCst);
    }

    /// Gives Azure's notice of a restart.
    pub fn schedule_restart(&self) {
        self.state.is_restart.store(true, SeqCst);
        self.set_notice(true);
    }

    pub fn count_requests(&self) -> usize {
        self.state.requests.load(SeqCst)
    }

    /// Returns whether the host has approved Azure's event.
    pub fn is_approved(&self) -> bool {
        self.state.is_approved.load(SeqCst)
    }
}

fn serve(mut stream: &TcpStream, state: &State) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let length = head.iter().find_map(|line| {
        let line = line.to_lowercase();
        line.strip_prefix("content-length: ")?.parse().ok()
    });
    let content = io::read_to_string(reader.take(length.unwrap_or(0)))?;
    state.requests.fetch_add(1, SeqCst);
    let (status, body) = respond(&head, &content, state);
    let length = body.len();
    let headers = format!("Content-Length: {length}\r\nConnection: close");
    write!(
        stream,
        "HTTP/1.1 {status} Imitated\r\n{headers}\r\n\r\n{body}"
    )
}

/// Refuses a request without the header that its cloud demands.
fn respond(head: &[String], content: &str, state: &State) -> (u16, String) {
    let has_notice = state.has_notice.load(SeqCst);
    let is_post = head.first().is_some_and(|line| line.starts_with("POST "));
    let request = head.first().and_then(|line| line.split(['?', ' ']).nth(1));
    let has = |header: &str| head.iter().any(|line| line.eq_ignore_ascii_case(header));
    let is_put = head.first().is_some_and(|line| line.starts_with("PUT "));
    let has_session = has(&format!("X-aws-ec2-metadata-token: {AWS_TOKEN}"));
    let body = match request.unwrap_or_default() {
        "/latest/api/token" if is_put && has("X-aws-ec2-metadata-token-ttl-seconds: 60") => {
            AWS_TOKEN.into()
        }
        "/latest/meta-data/spot/instance-action" if has_session => {
            if !has_notice {
                return (404, String::new());
            }
            json!({"action": "terminate", "time": "2100-01-01T00:00:00Z"}).to_string()
        }
        "/latest/meta-data/autoscaling/target-lifecycle-state" if has_session => "InService".into(),
        "/computeMetadata/v1/instance/preempted" if has("Metadata-Flavor: Google") => {
            has_notice.to_string().to_uppercase()
        }
        "/metadata/instance/compute/name" if has("Metadata: true") => AZURE_NAME.into(),
        "/metadata/scheduledevents" if has("Metadata: true") && is_post => {
            let approval = json!({"StartRequests": [{"EventId": AZURE_EVENT}]});
            if serde_json::from_str::<Value>(content).ok() != Some(approval) {
                return (400, String::new());
            }
            state.is_approved.store(true, SeqCst);
            String::new()
        }
        "/metadata/scheduledevents" if has("Metadata: true") => {
            let event = json!({
                "EventId": AZURE_EVENT,
                "EventType": if state.is_restart.load(SeqCst) { "Reboot" } else { "Preempt" },
                "Resources": [if has_notice { AZURE_NAME } else { "pool_2" }],
                "NotBefore": "Fri, 01 Jan 2100 00:00:00 GMT",
            });
            json!({"DocumentIncarnation": 1, "Events": [event]}).to_string()
        }
        _ => return (400, String::new()),
    };
    (200, body)
}
