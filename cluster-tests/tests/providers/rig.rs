//! The stand-in for all providers, and sandboxes that run the Python programs of this directory.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use tidepool_cluster_tests::clients::ChildGuard;
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::{CommandOutput, TestHost, run_command};

const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/providers");

/// The virtual environment with the SDKs.
static VENV: LazyLock<PathBuf> = LazyLock::new(|| {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/venv");
    let venv = PathBuf::from(run_command(script, &[format!("{HERE}/requirements.txt")]).trim());
    // Sandboxes mount it read-only, and would compile the SDKs at each start.
    let compiled = venv.join("compiled");
    if !compiled.exists() {
        let compile = ["-m", "compileall", "-qq", "-x", "/tests/"].map(PathBuf::from);
        let arguments = [&compile[..], &[venv.join("lib")]].concat();
        run_command(venv.join("bin/python"), &arguments);
        std::fs::write(compiled, "").unwrap();
    }
    venv
});

/// A running `server.py`.
pub(crate) struct Providers {
    _server: ChildGuard,
    /// It holds `ca.pem`.
    pub(crate) dir: tempfile::TempDir,
    /// The address of the HTTP server and the egress proxy.
    pub(crate) addr: String,
    websocket_port: String,
}

impl Providers {
    pub(crate) fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut server = Command::new(VENV.join("bin/python"));
        server.args(["-B", &format!("{HERE}/server.py")]);
        let server = server.arg(dir.path()).stdout(Stdio::piped()).spawn();
        let mut server = ChildGuard(server.unwrap());
        let ports = BufReader::new(server.0.stdout.take().unwrap())
            .lines()
            .next();
        let ports = ports.expect("the server prints its ports").unwrap();
        let (http, websocket) = ports.split_once(' ').unwrap();
        Self {
            _server: server,
            dir,
            addr: format!("127.0.0.1:{http}"),
            websocket_port: websocket.to_owned(),
        }
    }

    /// Lets the streams with this tag end.
    pub(crate) fn release(&self, tag: &str) {
        let mut server = TcpStream::connect(&self.addr).unwrap();
        write!(server, "GET /control/release?tag={tag} HTTP/1.0\r\n\r\n").unwrap();
        let response = std::io::read_to_string(server).unwrap();
        assert!(response.contains("200 OK"), "{response}");
    }

    /// Returns the options that lead every service to this server.
    pub(crate) fn list_urls(&self) -> Vec<String> {
        let (addr, port) = (&self.addr, &self.websocket_port);
        let names = [
            "anthropic",
            "azure",
            "bedrock",
            "gemini",
            "openai",
            "vertex",
        ];
        let urls = names
            .map(|name| format!("{name}=http://{addr}"))
            .into_iter();
        let urls = urls.chain([
            format!("openrouter=http://{addr}/api"),
            format!("socket=http://127.0.0.1:{port}"),
        ]);
        urls.map(|url| format!("--model-url={url}")).collect()
    }
}

/// Creates a sandbox without a network that has the SDKs and the programs. Returns its id.
pub(crate) fn create_sandbox(host: &TestHost, name: &str, options: &[String]) -> String {
    let mut create = host.command(["sandbox", "create", name, "small", "--agent=other"]);
    let packages = VENV.join("lib/python3.11/site-packages");
    assert!(packages.exists(), "the image's Python needs {packages:?}");
    create
        .arg(format!("--mount={}:/opt/sdks:ro", packages.display()))
        .arg(format!("--mount={HERE}:/opt/cases:ro"))
        .args(["--env=PYTHONPATH=/opt/sdks", "--memory=2G"])
        .args(options);
    id_of(&CommandOutput::from(create.output().unwrap()).json())
}

/// Prepares the run of a program of this directory. `line` is its name and its arguments, and also
/// its key, so a second run attaches to the first.
pub(crate) fn prepare_program(host: &TestHost, sandbox: &str, line: &str) -> Command {
    let key = format!("--key={}", &blake3::hash(line.as_bytes()).to_hex()[..16]);
    let mut command = host.command(["exec", sandbox, &key, "--checkpoint-every=never", "--"]);
    command.arg("python3");
    command.args(format!("/opt/cases/{line}").split(' '));
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Fails with the traceback of a program that has failed.
pub(crate) fn expect_success(output: &CommandOutput) {
    let result: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
    let stderr = BASE64_STANDARD.decode(result["stderr_base64"].as_str().unwrap_or_default());
    let stderr = String::from_utf8_lossy(stderr.as_deref().unwrap_or_default());
    assert_eq!(output.code, 0, "{stderr}\n{}", output.stderr);
}

pub(crate) fn run_program(host: &TestHost, sandbox: &str, line: &str) {
    expect_success(
        &prepare_program(host, sandbox, line)
            .output()
            .unwrap()
            .into(),
    );
}

/// Counts the turns of sandbox `a` with this description.
pub(crate) fn count_turns(host: &TestHost, description: &str) -> usize {
    let turns = host.cli(["turn", "list", "a", "--limit=1000"]).json();
    let turns = turns.as_array().expect("a list").iter();
    turns.filter(|turn| turn["command"] == description).count()
}
