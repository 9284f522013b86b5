//! An imitation of the metadata services of AWS, GCP and Azure, on the loopback of a spot host.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use serde_json::json;

use crate::network::{Acceptor, run_in};

/// The values of `--spot` that it serves.
pub const CLOUDS: [&str; 3] = ["aws", "gcp", "azure"];
const AWS_TOKEN: &str = "session";
const AZURE_NAME: &str = "pool_1";

pub struct CloudImitation {
    /// The value for `--spot-metadata`.
    pub addr: SocketAddr,
    has_notice: Arc<AtomicBool>,
    _acceptor: Acceptor,
}

impl CloudImitation {
    pub fn start(netns: &File) -> Self {
        let listener = run_in(netns, || TcpListener::bind((Ipv4Addr::LOCALHOST, 0)));
        let listener = listener.expect("a free port");
        let has_notice = Arc::new(AtomicBool::new(false));
        let shared = has_notice.clone();
        Self {
            addr: listener.local_addr().expect("an address"),
            has_notice,
            _acceptor: Acceptor::start(listener, move |stream| {
                let _ = serve(&stream, shared.load(SeqCst));
            }),
        }
    }

    /// Gives or withdraws a notice, which has the longest time that its cloud allows.
    pub fn set_notice(&self, has_notice: bool) {
        self.has_notice.store(has_notice, SeqCst);
    }
}

fn serve(mut stream: &TcpStream, has_notice: bool) -> io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let (status, body) = respond(&head, has_notice);
    let length = body.len();
    let headers = format!("Content-Length: {length}\r\nConnection: close");
    write!(
        stream,
        "HTTP/1.1 {status} Imitated\r\n{headers}\r\n\r\n{body}"
    )
}

/// Refuses a request without the header that its cloud demands.
fn respond(head: &[String], has_notice: bool) -> (u16, String) {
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
        "/metadata/scheduledevents" if has("Metadata: true") => {
            let event = json!({
                "EventType": "Preempt",
                "Resources": [if has_notice { AZURE_NAME } else { "pool_2" }],
                "NotBefore": "Fri, 01 Jan 2100 00:00:00 GMT",
            });
            json!({"DocumentIncarnation": 1, "Events": [event]}).to_string()
        }
        _ => return (400, String::new()),
    };
    (200, body)
}
