//! A sandbox that runs the program in `inside/`. It uses only commands that b337477 has too.

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tidepool_cluster_tests::output::{exit_code_of, id_of, stdout_of};
use tidepool_cluster_tests::{TestHost, wait_until};
use tidepool_proto::turn::Evidence;

use super::program::{TURN_LIMIT, build_start_script, build_turn_script, parse_turn};

pub(super) struct Sandbox {
    name: String,
}

/// Runs the command line, which must succeed.
pub(crate) fn ask(host: &TestHost, arguments: &[&str]) -> Result<Value> {
    let output = host.cli(arguments);
    let (command, said) = (arguments[0], [&*output.stdout, &output.stderr].concat());
    ensure!(output.code == 0, "{command} failed: {said:.1500}");
    serde_json::from_str(&output.stdout).context(said)
}

impl Sandbox {
    pub(super) fn start(host: &TestHost, name: &str, seed: u64, areas: &[String]) -> Result<Self> {
        ask(host, &["sandbox", "create", name, "--image", "small"])?;
        let script = build_start_script(seed, areas);
        let started = ask(host, &["exec", name, "--", "sh", "-ec", &script])?;
        ensure!(exit_code_of(&started) == Some(0), "{started}");
        Ok(Self { name: name.into() })
    }

    /// Takes a turn of the program, and returns its lines.
    pub(super) fn take_turn(&self, host: &TestHost) -> Result<Vec<String>> {
        let script = build_turn_script();
        let name = &self.name;
        let arguments = [
            "exec",
            "--timeout",
            TURN_LIMIT,
            name,
            "--",
            "sh",
            "-ec",
            &script,
        ];
        let done = ask(host, &arguments)?;
        let evidence = serde_json::from_value::<Evidence>(done["turn"]["evidence"].clone())?;
        if let Some(why) = evidence.lacks_processes() {
            bail!("the processes were not saved: {why}");
        }
        parse_turn(&stdout_of(&done))
    }

    pub(super) fn find_checkpoint(&self, host: &TestHost) -> Result<String> {
        let shown = ask(host, &["sandbox", "show", &self.name])?;
        Ok(shown["checkpoint"]
            .as_str()
            .context("no checkpoint")?
            .into())
    }

    pub(super) fn restore(&self, host: &TestHost) -> Result<()> {
        ask(host, &["restore", "--force", &self.name]).map(drop)
    }

    /// Waits until the sandbox runs again. Returns false if it has no page server.
    pub(super) fn kill_page_server(&self, host: &TestHost) -> Result<bool> {
        let show = || host.cli(["sandbox", "show", &self.name]).json();
        let before = show();
        let Some(server) = host.find_page_server(&id_of(&before), "tidepool-pages") else {
            return Ok(false);
        };
        kill_process(
            Pid::from_raw(server as i32).context("no pid")?,
            Signal::KILL,
        )?;
        let mut is_given_up = false;
        wait_until("the daemon has dealt with the death", || {
            let now = show();
            is_given_up = now["state"] == "dead" && now["last_death"]["not_restored"].is_string();
            is_given_up || now["state"] == "running" && now["epoch"] != before["epoch"]
        });
        if is_given_up {
            self.restore(host)?;
        }
        Ok(true)
    }

    pub(super) fn roll_back(&self, host: &TestHost, checkpoint: &str) -> Result<()> {
        ask(host, &["rollback", &self.name, "--to", checkpoint]).map(drop)
    }

    pub(super) fn fork(&self, host: &TestHost, name: &str) -> Result<Self> {
        ask(host, &["fork", &self.name, name])?;
        Ok(Self { name: name.into() })
    }

    pub(super) fn remove(self, host: &TestHost) -> Result<()> {
        ask(host, &["sandbox", "rm", "--forget", &self.name]).map(drop)
    }
}
