//! An image registry that fails on request, and the images for it. It also serves as a proxy.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde_json::{Value, json};

use crate::network::Acceptor;
use crate::{CommandOutput, rootfs};

const PATIENCE: Duration = Duration::from_secs(20);
/// `ann:secret`.
pub const LOGIN: &str = "YW5uOnNlY3JldA==";

/// An HTTP request.
#[derive(Debug, Clone)]
pub struct Request {
    pub method: String,
    pub target: String,
    /// By their names in lower case.
    pub headers: HashMap<String, String>,
    pub body: String,
}

impl Request {
    pub fn has_login(&self) -> bool {
        self.headers.get("authorization") == Some(&format!("Basic {LOGIN}"))
    }
}

/// Serves one request on each connection, until the process ends. Returns the address.
pub fn serve_http(respond: impl Fn(Request) -> Vec<u8> + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    std::mem::forget(serve_listener(listener, respond));
    addr
}

fn serve_listener(
    listener: TcpListener,
    respond: impl Fn(Request) -> Vec<u8> + Send + 'static,
) -> Acceptor {
    Acceptor::start(listener, move |mut stream| {
        // A machine that dies may leave its connection open.
        let _ = stream.set_read_timeout(Some(PATIENCE));
        let _ = stream.set_write_timeout(Some(PATIENCE));
        let response = read_request(&stream).map(&respond);
        let _ = stream.write_all(&response.unwrap_or_else(|| build_response(400, "", b"")));
    })
}

fn read_request(stream: &TcpStream) -> Option<Request> {
    let mut reader = BufReader::new(stream);
    // A client tries TLS first.
    reader
        .fill_buf()
        .ok()?
        .first()
        .filter(|b| b.is_ascii_uppercase())?;
    let mut lines = reader.by_ref().lines().map_while(Result::ok);
    let first = lines.next()?;
    let mut words = first.split(' ').map(String::from);
    let parse = |line: String| {
        line.split_once(": ")
            .map(|(k, v)| (k.to_lowercase(), v.into()))
    };
    let headers: HashMap<String, String> = lines.map_while(parse).collect();
    let len = headers
        .get("content-length")
        .map_or(0, |len| len.parse().unwrap());
    Some(Request {
        method: words.next()?,
        target: words.next()?,
        headers,
        body: std::io::read_to_string(reader.take(len)).ok()?,
    })
}

pub fn build_response(status: u16, headers: &str, body: &[u8]) -> Vec<u8> {
    let len = body.len();
    let head = format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {len}\r\n");
    [head.as_bytes(), headers.as_bytes(), b"\r\n", body].concat()
}

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    Status(u16),
    /// The connection ends before the last so many bytes.
    Cut(usize),
    /// The last byte is wrong.
    Flip,
}

#[derive(Default)]
pub struct State {
    /// Blobs and manifests, by digest or by `REPOSITORY/manifests/TAG`.
    documents: HashMap<String, Vec<u8>>,
    /// Each hits the next request whose target ends with its text.
    pub faults: Vec<(String, Fault)>,
    pub needs_login: bool,
    pub requests: Vec<Request>,
}

impl State {
    pub fn respond(&mut self, request: Request) -> Vec<u8> {
        self.requests.push(request.clone());
        let Some((_, path)) = request.target.split_once("/v2/") else {
            return build_response(403, "", b"");
        };
        if self.needs_login && !request.has_login() {
            return build_response(401, "WWW-Authenticate: Basic realm=\"test\"\r\n", b"");
        }
        let last = path.rsplit('/').next().unwrap();
        let Some(body) = self.documents.get(path).or(self.documents.get(last)) else {
            return build_response(if path.is_empty() { 200 } else { 404 }, "", b"");
        };
        let digest = format!("Docker-Content-Digest: {}\r\n", compute_digest(body));
        let range = request
            .headers
            .get("range")
            .map(|range| range.trim_matches(|c: char| !c.is_ascii_digit()));
        let mut response = match range {
            Some(start) => build_response(206, &digest, &body[start.parse::<usize>().unwrap()..]),
            None => build_response(200, &digest, body),
        };
        if request.method == "HEAD" {
            response.truncate(response.len() - body.len());
        }
        let position = self.faults.iter().position(|(end, _)| path.ends_with(end));
        match position.map(|position| self.faults.remove(position).1) {
            Some(Fault::Status(status)) => return build_response(status, "", b"not now"),
            Some(Fault::Cut(bytes)) => response.truncate(response.len() - bytes),
            Some(Fault::Flip) => *response.last_mut().unwrap() ^= 1,
            None => {}
        }
        response
    }
}

pub struct Registry {
    pub addr: String,
    state: Arc<Mutex<State>>,
    _acceptor: Acceptor,
}

impl Registry {
    /// Starts one on the loopback address.
    pub fn start() -> Self {
        Self::start_on(TcpListener::bind("127.0.0.1:0").unwrap())
    }

    pub fn start_on(listener: TcpListener) -> Self {
        let state = Arc::new(Mutex::new(State::default()));
        let shared = state.clone();
        let respond = move |request| shared.lock().unwrap().respond(request);
        Self {
            addr: listener.local_addr().unwrap().to_string(),
            state,
            _acceptor: serve_listener(listener, respond),
        }
    }

    pub fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the requests so far whose target ends with `end`.
    pub fn list_requests(&self, end: &str) -> Vec<Request> {
        let mut requests = self.state().requests.clone();
        requests.retain(|request| request.target.ends_with(end));
        requests
    }

    /// Stores a blob, and returns its descriptor.
    fn put_blob(&self, bytes: &[u8]) -> Value {
        let digest = compute_digest(bytes);
        self.state().documents.insert(digest.clone(), bytes.into());
        json!({"digest": digest, "size": bytes.len()})
    }

    /// Stores a manifest or an index under `REPOSITORY:TAG`, and returns its descriptor.
    pub fn put_manifest(&self, name: &str, manifest: &Value) -> Value {
        let (path, bytes) = (name.replace(':', "/manifests/"), manifest.to_string());
        self.state().documents.insert(path, bytes.clone().into());
        self.put_blob(bytes.as_bytes())
    }

    /// Stores an image of plain tars. `config` is the part of its configuration with `Env`.
    pub fn put_image(&self, name: &str, layers: &[&[u8]], config: Value) -> Value {
        let ids = Vec::from_iter(layers.iter().map(|layer| compute_digest(layer)));
        let config = json!({"config": config, "rootfs": {"diff_ids": ids}}).to_string();
        let layers = Vec::from_iter(layers.iter().map(|layer| self.put_blob(layer)));
        let config = self.put_blob(config.as_bytes());
        self.put_manifest(name, &json!({"config": config, "layers": layers}))
    }
}

pub fn compute_digest(bytes: &[u8]) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, bytes);
    format!("sha256:{}", hex::encode(hash))
}

/// Runs a script that must succeed in `dir`. `$ROOTFS` is the small root file system.
pub fn run_script(dir: &Path, script: &str) -> String {
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", script]);
    let output = command.current_dir(dir).env("ROOTFS", rootfs()).output();
    let output = CommandOutput::from(output.expect("bash runs"));
    assert_eq!(output.code, 0, "{script}: {output:?}");
    output.stdout
}

/// Returns a tar of the files that a script makes.
pub fn build_layer(script: &str) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    run_script(dir.path(), &format!("mkdir -m 755 root; cd root; {script}"));
    pack_layer(&dir.path().join("root"))
}

/// Returns a tar of a directory.
pub fn pack_layer(root: &Path) -> Vec<u8> {
    let mut tar = Command::new("tar");
    let packed = tar.args(["-cf", "-", "."]).current_dir(root).output();
    let packed = packed.expect("tar runs");
    assert!(packed.status.success(), "tar fails in {}", root.display());
    packed.stdout
}

/// Returns a layer with `sh`, and with the user `app`.
pub fn build_base() -> Vec<u8> {
    build_layer(
        r#"mkdir bin etc lib lib64
        cp -L "$ROOTFS/bin/dash" bin/sh
        cp -L "$ROOTFS"/lib/*-linux-gnu/{libc.so.6,ld-linux*} lib/
        cp lib/ld-linux* lib64/
        printf 'root:x:0:0::/:/bin/sh\napp:x:1000:1000::/:/bin/sh\n' >etc/passwd"#,
    )
}
