//! SeaweedFS as an S3 server, behind a proxy that throttles requests and breaks connections.
//!
//! The server listens on the loopback address of a network namespace without a way out. The proxy
//! listens on the loopback address of each host.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::network::{Acceptor, TestNetwork, run_in, spawn_in};
use crate::{run_command, wait_until};

const PROXY: &str = "127.0.0.1:9000";
const S3: &str = "127.0.0.1:8333";
const FILER: &str = "127.0.0.1:8888";
const IDENTITIES: &str = r#"{"identities": [{"name": "test", "actions": ["Read", "Write", "List"],
    "credentials": [{"accessKey": "test-id", "secretKey": "test-secret"}]}]}"#;
const CREDENTIALS: &str = "AWS_ACCESS_KEY_ID=test-id\nAWS_SECRET_ACCESS_KEY=test-secret\n";
const SLOW_DOWN: &str = "<Error><Code>SlowDown</Code></Error>";
/// More than a page of a listing.
const FILLERS: usize = 1100;

/// The counts of all proxies.
#[derive(Debug, Default)]
pub struct Traffic {
    requests: AtomicU64,
    /// The bytes of all requests, with their headers.
    pub sent_bytes: AtomicU64,
    pub throttled: AtomicU64,
    pub broken_requests: AtomicU64,
    pub broken_responses: AtomicU64,
    /// Requests for a later page of a listing.
    pub later_pages: AtomicU64,
}

pub struct S3Server {
    process: Child,
    netns: Arc<File>,
    pub traffic: Arc<Traffic>,
    dir: tempfile::TempDir,
    _network: TestNetwork,
}

impl S3Server {
    pub fn start() -> Self {
        let installer = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/lib/install-seaweedfs");
        let weed = run_command(installer, &[] as &[&str]);
        let (network, dir) = (
            TestNetwork::new([1]),
            tempfile::tempdir_in("/var/tmp").unwrap(),
        );
        std::fs::write(dir.path().join("s3.json"), IDENTITIES).unwrap();
        std::fs::write(dir.path().join("credentials"), CREDENTIALS).unwrap();
        let options = "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
                       -master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=0 -s3 \
                       -s3.config=s3.json -s3.port.iceberg=0 -s3.localSocket=s3.sock \
                       -filer.localSocket=filer.sock";
        // It puts sockets into /tmp, and leaves them there.
        let own_tmp = "mount -t tmpfs tmpfs /tmp && exec \"$@\"";
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", own_tmp, "sh", weed.trim()]);
        command.args(options.split(' ')).current_dir(dir.path());
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let netns = Arc::new(network.open(1).unwrap());
        let server = Self {
            process: spawn_in(&netns, &mut command).unwrap(),
            netns,
            traffic: Arc::default(),
            dir,
            _network: network,
        };
        wait_until("the S3 server takes data", || {
            connect(&server.netns, S3).is_ok() && server.put_filler(0).unwrap_or(false)
        });
        server
    }

    /// Makes the listing of `s3://backups/cluster` longer than a page.
    pub fn with_long_listing(self) -> Self {
        (1..FILLERS).for_each(|n| assert!(self.put_filler(n).unwrap()));
        self
    }

    /// Writes an object that is listed before all packs. The first one creates the bucket.
    fn put_filler(&self, n: usize) -> io::Result<bool> {
        let request = format!(
            "PUT /buckets/backups/cluster/packs/0-{n} HTTP/1.0\r\nContent-Length: 1\r\n\r\nx"
        );
        let response = exchange(&self.netns, FILER, request.as_bytes())?;
        Ok(response.starts_with(b"HTTP/1.0 201"))
    }

    /// Returns the options with which a daemon makes its backups on this server.
    pub fn list_options(&self) -> Vec<OsString> {
        let mut options = Vec::from(self.list_access_options().map(OsString::from));
        options.push("--backup-to=s3://backups/cluster".into());
        options
    }

    /// Returns the options with which a daemon reaches the bucket `backups`.
    pub fn list_access_options(&self) -> [String; 2] {
        let credentials = self.dir.path().join("credentials");
        [
            format!("--backup-endpoint=http://{PROXY}"),
            format!("--backup-credentials=file:{}", credentials.display()),
        ]
    }

    /// Serves the proxy in a host's network namespace.
    pub fn serve_in(&self, host: &File) -> Acceptor {
        let listener = run_in(host, || TcpListener::bind(PROXY)).unwrap();
        let (netns, traffic) = (self.netns.clone(), self.traffic.clone());
        Acceptor::start(listener, move |client| {
            let (netns, traffic) = (netns.clone(), traffic.clone());
            std::thread::spawn(move || relay_request(&client, &netns, &traffic));
        })
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn connect(netns: &File, addr: &str) -> io::Result<TcpStream> {
    run_in(netns, || TcpStream::connect(addr))
}

/// Reads the head of an HTTP message, without its empty line. Also returns the body's length.
fn read_head(reader: &mut impl BufRead) -> io::Result<(String, u64)> {
    let (mut head, mut body_len) = (String::new(), 0);
    for line in reader.lines() {
        let line = line?;
        if line.is_empty() {
            break;
        }
        if let Some(len) = line.to_lowercase().strip_prefix("content-length: ") {
            body_len = len.parse().unwrap();
        }
        head += &format!("{line}\r\n");
    }
    Ok((head, body_len))
}

/// The server may keep the connection open after its response, even if it says otherwise.
fn exchange(netns: &File, addr: &str, request: &[u8]) -> io::Result<Vec<u8>> {
    let mut server = BufReader::new(connect(netns, addr)?);
    server.get_mut().write_all(request)?;
    let (head, body_len) = read_head(&mut server)?;
    let mut response = format!("{head}\r\n").into_bytes();
    if head.contains("Transfer-Encoding: chunked") {
        while !response.ends_with(b"\r\n0\r\n\r\n") && server.read_until(b'\n', &mut response)? > 0
        {
        }
    }
    server.take(body_len).read_to_end(&mut response)?;
    Ok(response)
}

/// Relays one request. About every third one meets a fault.
fn relay_request(mut client: &TcpStream, netns: &File, traffic: &Traffic) -> io::Result<()> {
    let mut reader = BufReader::new(client);
    let (head, body_len) = read_head(&mut reader)?;
    let number = traffic.requests.fetch_add(1, Relaxed);
    let mut request = format!("{head}connection: close\r\n\r\n").into_bytes();
    let count = |counter: &AtomicU64| counter.fetch_add(1, Relaxed);
    if number % 11 == 3 {
        count(&traffic.broken_requests);
        reader.take(body_len / 2).read_to_end(&mut request)?;
        return connect(netns, S3)?.write_all(&request[..request.len() - 1]);
    }
    reader.take(body_len).read_to_end(&mut request)?;
    traffic.sent_bytes.fetch_add(request.len() as u64, Relaxed);
    if number % 7 == 1 {
        count(&traffic.throttled);
        let (status, len) = ("HTTP/1.1 503 Slow Down", SLOW_DOWN.len());
        let head = format!("{status}\r\ncontent-length: {len}\r\nconnection: close\r\n\r\n");
        return client.write_all(format!("{head}{SLOW_DOWN}").as_bytes());
    }
    if head.contains("continuation-token=") {
        count(&traffic.later_pages);
    }
    let mut response = exchange(netns, S3, &request)?;
    if number % 13 == 5 {
        count(&traffic.broken_responses);
        response.truncate(response.len() / 2);
    }
    client.write_all(&response)
}
