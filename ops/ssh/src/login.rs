//! The sandbox, the user and the shell of a connection. All its channels share one [`Login`].

use std::sync::Arc;

use tidepool_host_client::{HostClient, Tunnel, calls, generate_key, outlast_failover, read_start};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::ExecRequest;
use tidepool_proto::api::files::{FILE_TOOL, FileKind, FileQuery, SSH_KEY_PREFIX};

use crate::Result;

/// The login name that stands for the sandbox's own user. SSH has no login without a name.
pub const DEFAULT_USER: &str = "default";
const FALLBACK_SHELL: &str = "/bin/sh";
/// Init reads no more of this file either.
const MAX_PASSWD_BYTES: usize = 1 << 20;

/// The sandbox that a connection leads to.
#[derive(Clone)]
pub struct Destination {
    pub host: HostClient,
    pub sandbox: String,
    /// The container of a group. Default: its default service.
    pub service: Option<String>,
    /// Shows a problem for which SSH has no message, such as the reason for a refused port.
    pub warn: Arc<dyn Fn(&str) + Send + Sync>,
}

pub(crate) struct Login {
    /// Its sandbox is an id, so that a new sandbox of the same name gets nothing of this login.
    pub(crate) to: Destination,
    user: Option<String>,
    pub(crate) shell: String,
    home: String,
}

impl Login {
    /// Finds the account in the sandbox. Fails if the caller may not read the sandbox.
    pub(crate) async fn open(mut to: Destination, name: &str) -> Result<Self> {
        // If no host answers at all, waiting for a failover would only hide a wrong address.
        to.host.connect().await?;
        let show = calls::show_sandbox(&to.sandbox);
        to.sandbox = to.host.ask_through_failover(&show).await?.id.to_string();
        let user = (name != DEFAULT_USER).then(|| name.to_owned());
        let query = |path: &str| FileQuery {
            path: path.into(),
            user: user.clone(),
            service: to.service.clone(),
            ..FileQuery::default()
        };
        let host = &to.host;
        // The file tool runs as the user, and so it owns its own entry in /proc.
        let own = calls::describe_path(&to.sandbox, &query("/proc/self/status"));
        let owner = host.ask_through_failover(&own).await?.owner;
        let home = calls::describe_path(&to.sandbox, &query("~"));
        let home = allow_file_error(host.ask_through_failover(&home).await)?;
        let home = home.filter(|found| found.kind == FileKind::Directory);
        let passwd = &calls::read_file(&to.sandbox, &query("/etc/passwd"));
        let read = || async move { read_start(host.ask(passwd).await?, MAX_PASSWD_BYTES).await };
        let passwd = allow_file_error(outlast_failover(read).await)?.unwrap_or_default();
        Ok(Self {
            shell: find_shell(&String::from_utf8_lossy(&passwd), &owner).to_owned(),
            home: home.map_or_else(|| "/".to_owned(), |found| found.path),
            user,
            to,
        })
    }

    /// Prepares a command that runs as the user, in the user's home, and has open input.
    pub(crate) fn build_request(&self, argv: Vec<String>) -> ExecRequest {
        ExecRequest {
            argv,
            env: vec![format!("SHELL={}", self.shell)],
            cwd: Some(self.home.clone()),
            user: self.user.clone(),
            service: self.to.service.clone(),
            stdin: true,
            key: format!("{SSH_KEY_PREFIX}{}", generate_key()),
            ..ExecRequest::default()
        }
    }

    /// Prepares an operation of the tool that every sandbox has.
    pub(crate) fn build_tool_request(&self, arguments: &[&str]) -> ExecRequest {
        let argv = FILE_TOOL.iter().chain(arguments);
        self.build_request(argv.map(|word| (*word).to_owned()).collect())
    }

    pub(crate) async fn is_sandbox_gone(&self) -> bool {
        let shown = self
            .to
            .host
            .ask(&calls::show_sandbox(&self.to.sandbox))
            .await;
        shown.is_err_and(|e| e.kind() == ErrorKind::NotFound)
    }

    /// Connects to a port on the sandbox's loopback.
    pub(crate) async fn open_port(&self, port: u16) -> Result<Tunnel> {
        let to = &self.to;
        let call = calls::open_port_of(&to.sandbox, to.service.as_deref(), port);
        to.host.ask_through_failover(&call).await
    }
}

/// Accepts that the sandbox's file system has refused a request.
fn allow_file_error<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if e.is_of_file() => Ok(None),
        other => other.map(Some),
    }
}

/// A shell that forbids logins guards nothing here, since the caller may run any command anyway.
fn find_shell<'a>(passwd: &'a str, user: &str) -> &'a str {
    let is_usable = |shell: &&str| {
        shell.starts_with('/') && !shell.ends_with("/nologin") && !shell.ends_with("/false")
    };
    let mut entries = passwd.lines();
    let entry = entries.find(|line| line.split(':').next() == Some(user));
    let shell = entry.and_then(|line| line.split(':').nth(6));
    shell.filter(is_usable).unwrap_or(FALLBACK_SHELL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_without_a_usable_shell_gets_sh() {
        let passwd = "rooted:x:1:1::/:/bin/zsh\nroot:x:0:0::/root:/bin/bash\n\
                      www:x:33:33::/var/www:/usr/sbin/nologin\nempty:x:5:5::/:\nshort:x:6";
        assert_eq!(find_shell(passwd, "root"), "/bin/bash");
        for user in ["www", "empty", "short", "1000"] {
            assert_eq!(find_shell(passwd, user), "/bin/sh", "{user}");
        }
    }
}
