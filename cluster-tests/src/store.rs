//! A single store node in a process of its own. `tests/operator.rs` and `tests/separate_store.rs`
//! start it.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::{CommandOutput, program, run_command};

/// A `tidepool-store` process. Dropping it kills the process.
pub struct StoreProcess {
    child: Child,
    /// The address that it listens on.
    pub addr: String,
}

impl StoreProcess {
    /// Starts a store and waits until it listens. Port 0 selects a free port.
    pub fn start(data: &Path, listen: &str) -> Self {
        let mut child = Command::new(program("tidepool-store"))
            .arg("run")
            .arg("--data")
            .arg(data)
            .args(["--listen", listen])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("the store starts");
        let mut line = String::new();
        let out = child.stdout.take().expect("piped");
        BufReader::new(out)
            .read_line(&mut line)
            .expect("it says where it listens");
        let addr = line
            .trim()
            .rsplit(' ')
            .next()
            .unwrap_or_default()
            .to_owned();
        let process = Self { child, addr };
        assert!(process.addr.contains(':'), "{line:?}");
        process
    }

    /// Kills the process, which must still run.
    pub fn kill(mut self) {
        assert!(
            matches!(self.child.try_wait(), Ok(None)),
            "the store ended by itself"
        );
        self.child.kill().expect("it can be killed");
        self.child.wait().expect("it ends");
    }

    /// Runs the command line with `--json` and a certificate against this store.
    pub fn cli<S: AsRef<OsStr>>(
        &self,
        identity: &Path,
        args: impl IntoIterator<Item = S>,
    ) -> CommandOutput {
        let mut command = Command::new(program("tidepool"));
        command.args(args).arg("--json");
        command.args(["--store", &self.addr]).arg("--identity");
        command
            .arg(identity)
            .stdin(Stdio::null())
            .output()
            .expect("the command line runs")
            .into()
    }
}

impl Drop for StoreProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Issues a certificate of the store in `data`. Writes it to the directory `out` and returns `out`.
pub fn issue_certificate(data: &Path, role: &str, out: &Path) -> PathBuf {
    let mut args: Vec<&OsStr> = ["issue-client", "--role", role, "--data"]
        .map(OsStr::new)
        .to_vec();
    args.extend([data.as_os_str(), "--out".as_ref(), out.as_os_str()]);
    run_command(program("tidepool-store"), &args);
    out.to_owned()
}
