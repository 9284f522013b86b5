//! A client of one host's E2B API. It speaks HTTP/1.0, so a response ends with its connection.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_cluster_tests::network::{ip, run_in};
use tidepool_cluster_tests::output::{EXIT_CONFLICT, EXIT_NOT_FOUND, EXIT_UNAVAILABLE};

use super::client::{Client, EXIT_HANG, Failure, Tried};

pub(crate) const E2B_PORT: u16 = 3000;
pub(crate) const E2B_KEY: &str = "e2b_key_of_the_chaos_test";
const HANG_TIME: Duration = Duration::from_secs(180);

/// The right to use one sandbox, as its creation returns it.
#[derive(Deserialize)]
pub(crate) struct Access {
    #[serde(rename = "sandboxID")]
    pub(crate) id: String,
    #[serde(rename = "envdAccessToken")]
    token: String,
}

pub(crate) struct Gateway<'a> {
    netns: &'a File,
    addr: SocketAddr,
}

impl<'a> Gateway<'a> {
    pub(crate) fn of_machine(client: &'a Client, number: u64) -> Self {
        Self {
            netns: &client.netns,
            addr: (ip(number), E2B_PORT).into(),
        }
    }

    pub(crate) fn admits_token(&self, token: &str) -> Tried<bool> {
        let (request, headers) = ("GET /v2/sandboxes", format!("X-API-Key: {token}\r\n"));
        match self.exchange(request, &headers, b"")? {
            (401, _) => Ok(false),
            response => check_status(request, response).map(|_| true),
        }
    }

    pub(crate) fn create_sandbox(&self, template: &str, key: &str) -> Tried<Access> {
        let body = json!({"templateID": template, "timeout": 3600, "allow_internet_access": false});
        let headers = format!("Idempotency-Key: {key}\r\n");
        let created = self.control_with("POST /sandboxes", &headers, &body)?;
        serde_json::from_slice(&created).map_err(|e| fail(format!("a new sandbox: {e}")))
    }

    /// Sends a request of the control API, such as `DELETE /sandboxes/ID`.
    pub(crate) fn control(&self, request: &str, body: &Value) -> Tried<()> {
        self.control_with(request, "", body).map(drop)
    }

    fn control_with(&self, request: &str, headers: &str, body: &Value) -> Tried<Vec<u8>> {
        let headers =
            format!("{headers}X-API-Key: {E2B_KEY}\r\nContent-Type: application/json\r\n");
        let response = self.exchange(request, &headers, body.to_string().as_bytes())?;
        check_status(request, response)
    }

    pub(crate) fn write_file(&self, access: &Access, path: &str, content: &[u8]) -> Tried<()> {
        let request = format!("POST /files?path={path}");
        self.ask_envd(access, &request, "octet-stream", content)
            .map(drop)
    }

    pub(crate) fn read_file(&self, access: &Access, path: &str) -> Tried<Vec<u8>> {
        let request = format!("GET /files?path={path}");
        self.ask_envd(access, &request, "octet-stream", b"")
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) fn run_command(&self, access: &Access, argv: &[String]) -> Tried<String> {
        let start = json!({"process": {"cmd": argv[0], "args": argv[1..]}, "stdin": false});
        let start = start.to_string().into_bytes();
        let frame = [&[0][..], &(start.len() as u32).to_be_bytes(), &start].concat();
        let request = "POST /process.Process/Start";
        let stream = self.ask_envd(access, request, "connect+json", &frame)?;
        let (mut rest, mut output) = (&stream[..], Vec::new());
        while let Some(message) = take_message(&mut rest) {
            let (event, error) = (&message["event"], &message["error"]);
            let piece = event["data"]["stdout"].as_str().unwrap_or_default();
            output.extend(STANDARD.decode(piece).map_err(|e| fail(e.to_string()))?);
            if event["end"]["status"] == "exit status 0" {
                return Ok(String::from_utf8_lossy(&output).into_owned());
            } else if error["code"] == "unavailable" {
                return Err(Failure::not_yet(format!("{request}: {error}")));
            } else if !error.is_null() || !event["end"].is_null() {
                return Err(fail(format!("{argv:?} in {}: {message}", access.id)));
            }
        }
        Err(Failure::not_yet(format!("{request}: the stream broke")))
    }

    fn ask_envd(&self, access: &Access, request: &str, kind: &str, body: &[u8]) -> Tried<Vec<u8>> {
        let Access { id, token } = access;
        let headers = format!(
            "E2b-Sandbox-Id: {id}\r\nX-Access-Token: {token}\r\n\
             Content-Type: application/{kind}\r\n"
        );
        check_status(request, self.exchange(request, &headers, body)?)
    }

    /// Returns the status and the body of a whole response.
    fn exchange(&self, request: &str, headers: &str, body: &[u8]) -> Tried<(u16, Vec<u8>)> {
        let len = body.len();
        let head = format!("{request} HTTP/1.0\r\n{headers}Content-Length: {len}\r\n\r\n");
        let exchanged = run_in(self.netns, || {
            let (mut stream, mut response) = (TcpStream::connect(self.addr)?, Vec::new());
            stream.set_read_timeout(Some(HANG_TIME))?;
            stream.write_all(&[head.as_bytes(), body].concat())?;
            stream.read_to_end(&mut response)?;
            parse_response(&response).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
        });
        exchanged.map_err(|e| Failure {
            code: match e.kind() {
                io::ErrorKind::WouldBlock => EXIT_HANG,
                _ => EXIT_UNAVAILABLE,
            },
            message: format!("{request}: {e}"),
        })
    }
}

/// Returns `None` for a response that was cut short.
fn parse_response(response: &[u8]) -> Option<(u16, Vec<u8>)> {
    let end = response.windows(4).position(|four| four == b"\r\n\r\n")?;
    let (head, body) = (str::from_utf8(&response[..end]).ok()?, &response[end + 4..]);
    let mut lengths = head
        .lines()
        .filter_map(|line| line.strip_prefix("content-length: "));
    let is_whole = lengths.all(|len| len.parse() == Ok(body.len()));
    let status = head.split(' ').nth(1)?.parse().ok()?;
    is_whole.then(|| (status, body.to_vec()))
}

/// Takes a message of Connect from a stream: one byte of flags, four of length, and JSON.
fn take_message(stream: &mut &[u8]) -> Option<Value> {
    let (&[_, len @ ..], rest) = stream.split_first_chunk::<5>()?;
    let (message, rest) = rest.split_at_checked(u32::from_be_bytes(len) as usize)?;
    *stream = rest;
    serde_json::from_slice(message).ok()
}

fn check_status(request: &str, (status, body): (u16, Vec<u8>)) -> Tried<Vec<u8>> {
    let code = match status {
        200..300 => return Ok(body),
        404 => EXIT_NOT_FOUND,
        409 => EXIT_CONFLICT,
        503 => EXIT_UNAVAILABLE,
        _ => 1,
    };
    let message = format!("{request}: {status} {}", String::from_utf8_lossy(&body));
    Err(Failure { code, message })
}

fn fail(message: String) -> Failure {
    Failure { code: 1, message }
}
