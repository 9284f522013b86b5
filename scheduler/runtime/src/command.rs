//! Runs the helper programs of this crate, such as runc, `ip` and `nft`.
//!
//! A program that exceeds its time limit is killed together with its children.

use crate::error::{Context, Result, SandboxError};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

/// Bytes to keep from the end of each output stream. Up to twice as many may remain.
const MAX_OUTPUT: usize = 64 * 1024;
/// Bytes from the end of a program's error output or log that an error carries.
pub(crate) const ERROR_TAIL_BYTES: usize = 2000;

/// The exit status of a program and the end of its output.
pub(crate) struct Output {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: Vec<u8>,
    pub(crate) stderr: Vec<u8>,
}

/// Returns the last `max` bytes as text, from the start of a line if possible.
pub(crate) fn tail(bytes: &[u8], max: usize) -> String {
    let from = bytes.len().saturating_sub(max);
    let mut text = &bytes[from..];
    if from > 0
        && let Some(line) = text.iter().position(|b| *b == b'\n')
    {
        text = &text[line + 1..];
    }
    String::from_utf8_lossy(text).trim().to_owned()
}

async fn read_tail(from: Option<impl AsyncReadExt + Unpin>) -> Vec<u8> {
    let mut kept = Vec::new();
    let mut buffer = [0; 8192];
    let Some(mut from) = from else { return kept };
    while let Ok(n) = from.read(&mut buffer).await {
        if n == 0 {
            break;
        }
        kept.extend_from_slice(&buffer[..n]);
        if kept.len() > 2 * MAX_OUTPUT {
            kept.drain(..kept.len() - MAX_OUTPUT);
        }
    }
    kept
}

/// Kills a process group on drop. `None` kills nothing: `run` sets it once the program has ended.
struct KillGroup(Option<i32>);

impl Drop for KillGroup {
    fn drop(&mut self) {
        if let Some(pid) = self.0 {
            // SAFETY: no pointers. The leader is our unreaped child, so its pid is not reused.
            unsafe { libc::kill(-pid, libc::SIGKILL) };
        }
    }
}

/// Runs a program to its end and reads its piped streams to their end.
///
/// Do not pipe the streams of a program whose children may outlive it.
pub(crate) async fn run(what: &str, command: &mut Command, limit: Duration) -> Result<Output> {
    wait(what, spawn(what, command)?, limit).await
}

/// The first half of [`run`].
pub(crate) fn spawn(what: &str, command: &mut Command) -> Result<Child> {
    let child = command.process_group(0).kill_on_drop(true).spawn();
    child.context(|| format!("{what}: cannot run {:?}", command.as_std().get_program()))
}

/// The second half of [`run`].
pub(crate) async fn wait(what: &str, mut child: Child, limit: Duration) -> Result<Output> {
    let mut group = KillGroup(child.id().and_then(|id| i32::try_from(id).ok()));
    let (stdout, stderr) = (child.stdout.take(), child.stderr.take());
    let all = async { tokio::join!(read_tail(stdout), read_tail(stderr), child.wait()) };
    let (stdout, stderr, status) = match tokio::time::timeout(limit, all).await {
        Ok((stdout, stderr, status)) => (stdout, stderr, status.context(|| what.to_owned())?),
        Err(_) => {
            drop(group);
            let _ = tokio::time::timeout(Duration::from_secs(5), child.wait()).await;
            return Err(SandboxError::TimedOut {
                what: what.to_owned(),
                after: limit,
            });
        }
    };
    group.0 = None;
    Ok(Output {
        status,
        stdout,
        stderr,
    })
}

/// Runs a program and returns its output. Fails if the program fails.
pub(crate) async fn run_ok(what: &str, command: &mut Command, limit: Duration) -> Result<Vec<u8>> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let output = run(what, command, limit).await?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(SandboxError::Command {
        what: what.to_owned(),
        status: output.status.to_string(),
        stderr: tail(&output.stderr, ERROR_TAIL_BYTES),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn program_over_its_time_limit_is_killed_with_its_children() {
        let dir = tempfile::tempdir().expect("a directory");
        let pid_file = dir.path().join("pid");
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg("sleep 1000 & echo $! > \"$0\"; wait")
            .arg(&pid_file);
        command.stdout(Stdio::null());
        let result = run("a test", &mut command, Duration::from_secs(3)).await;
        assert!(matches!(result, Err(SandboxError::TimedOut { .. })));
        let pid = std::fs::read_to_string(&pid_file).expect("the child's number");
        let stat = format!("/proc/{}/stat", pid.trim());
        for _ in 0..500 {
            match std::fs::read_to_string(&stat) {
                Ok(s) if !s.contains(") Z ") => tokio::time::sleep(Duration::from_millis(10)).await,
                _ => return,
            }
        }
        panic!("the child lives on");
    }

    #[tokio::test]
    async fn failure_carries_the_programs_error_output() {
        let mut command = Command::new("sh");
        command.args(["-c", "echo broken >&2; exit 3"]);
        let e = run_ok("a test", &mut command, Duration::from_secs(10))
            .await
            .expect_err("it failed");
        assert!(
            e.to_string().contains("broken") && e.to_string().contains('3'),
            "{e}"
        );
    }

    #[test]
    fn tail_starts_with_a_whole_line() {
        assert_eq!(tail(b"one\ntwo\nthree\n", 8), "three");
        assert_eq!(tail(b"one\n", 100), "one");
    }
}
