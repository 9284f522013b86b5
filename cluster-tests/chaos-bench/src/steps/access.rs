//! A member of a team passes files between OpenSSH's `sftp` and the tools of MCP.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tidepool_cluster_tests::CommandOutput;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::network::spawn_in;

use crate::rig::client::{Entrance, Failure, Tried};
use crate::violation::{Checked, Kind};
use crate::world::World;

/// The holder of a token, with one sandbox of its team.
pub(super) struct Visitor<'a> {
    pub(super) world: &'a World,
    pub(super) team: &'a str,
    pub(super) token: &'a str,
    pub(super) sandbox: &'a str,
}

impl Visitor<'_> {
    /// Each protocol must see the file that the other has confirmed, whatever fault came between.
    pub(super) fn exchange_files(&self) -> Checked {
        let dir = tempfile::tempdir().expect("a directory");
        let (local, text) = (dir.path().join("note"), format!("a note of {}", self.team));
        std::fs::write(&local, &text).expect("a file");
        let local = local.display().to_string();
        self.retry(|at| self.run_sftp(at, &format!("put {local} /w/by-sftp")))?;
        let file = json!({"sandbox": self.sandbox, "path": "/w/by-sftp"});
        let read = self.retry(|at| self.call_tool(at, "read_file", &file))?;
        Kind::WrongState.unless(read["text"] == text, || {
            format!("sftp has written {text:?}, and MCP reads {read}")
        })?;

        let file = json!({"sandbox": self.sandbox, "path": "/w/by-mcp", "content": "reply"});
        self.retry(|at| self.call_tool(at, "write_file", &file))?;
        self.retry(|at| self.run_sftp(at, &format!("get /w/by-mcp {local}")))?;
        let fetched = std::fs::read_to_string(&local).expect("a file");
        Kind::WrongState.unless(fetched == "reply", || {
            format!("MCP has written \"reply\", and sftp fetches {fetched:?}")
        })
    }

    fn retry<T>(&self, attempt: impl Fn(&Entrance) -> Tried<T>) -> Checked<T> {
        let name = format!("{}~{}", self.team, self.sandbox);
        let restore = || calls::restore_sandbox(&name, &Default::default());
        self.world.client.retry(|entrance| {
            attempt(entrance).inspect_err(|_| {
                if self.world.may_have_killed {
                    // A sandbox that runs refuses this.
                    let _ = entrance.api.ask(restore());
                }
            })
        })
    }

    fn start(&self, entrance: &Entrance, argv: &[&str], input: &str) -> Child {
        let mut command = Command::new("timeout");
        command.args(["--kill-after=5", "180"]).args(argv);
        command.env_clear().env("TIDEPOOL_TOKEN", self.token);
        command.env("TIDEPOOL_HOSTS", &entrance.address);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        command.stderr(Stdio::piped());
        let mut child = spawn_in(&self.world.client.netns, &mut command).expect("it starts");
        // If the program has failed already, its exit code tells.
        let _ = writeln!(child.stdin.as_mut().expect("a pipe"), "{input}");
        child
    }

    fn run_sftp(&self, entrance: &Entrance, line: &str) -> Tried<()> {
        let cli = self.world.client.cli.display();
        let proxy = format!("-oProxyCommand='{cli}' ssh --stdio {}", self.sandbox);
        let options = "-Fnone -oStrictHostKeyChecking=no -oUserKnownHostsFile=/dev/null -b -";
        let mut argv = vec!["sftp", &proxy];
        argv.extend(options.split(' ').chain(["default@sandbox.tidepool"]));
        match CommandOutput::wait_for(self.start(entrance, &argv, line)) {
            CommandOutput { code: 0, .. } => Ok(()),
            failed => Err(Failure::not_yet(format!("sftp: {line}: {failed:?}"))),
        }
    }

    fn call_tool(&self, entrance: &Entrance, tool: &str, arguments: &Value) -> Tried<Value> {
        let client = json!({"name": "chaos", "version": "1"});
        let hello =
            json!({"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client});
        let call = json!({"name": tool, "arguments": arguments});
        let messages = [
            json!({"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": hello}),
            json!({"jsonrpc": "2.0", "method": "notifications/initialized"}),
            json!({"jsonrpc": "2.0", "id": 2, "method": "tools/call", "params": call}),
        ];
        let input = messages.map(|message| message.to_string()).join("\n");
        let cli = self.world.client.cli.display().to_string();
        let mut server = self.start(entrance, &[&cli, "mcp"], &input);
        let lines = BufReader::new(server.stdout.as_mut().expect("a pipe")).lines();
        let reply = lines.map_while(Result::ok).nth(1).unwrap_or_default();
        let ended = CommandOutput::wait_for(server);
        let parsed = serde_json::from_str::<Value>(&reply).unwrap_or_default();
        match &parsed["result"]["structuredContent"] {
            Value::Null => Err(Failure::not_yet(format!("{tool}: {reply} {ended:?}"))),
            result => Ok(result.clone()),
        }
    }
}
