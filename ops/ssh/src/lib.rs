//! An SSH server for one sandbox. It runs on the user's machine, as the `ProxyCommand` of `ssh`,
//! and turns each channel into requests of the host's API. So it needs no credential beside the
//! user's token or certificate. See `docs/design/99-ssh-and-mcp.md`.
//!
//! Layers, from top to bottom; imports go down:
//! - `connection`: the SSH connection, and a task for each of its channels
//! - `session`: shells, commands and SFTP; `ports`: forwarded ports
//! - `terminal`: a terminal that goes on after a restore; `sftp`: an SFTP session
//! - `relay`: input and output between a channel and a command
//! - `sftp_traffic`: the packets of an SFTP session
//! - `channel`: the client's side of a channel; `command`: a command in the sandbox
//! - `login`: the sandbox, the user and the shell of a connection; `flow`: its flow control

mod channel;
mod command;
mod connection;
mod flow;
mod login;
mod ports;
mod relay;
mod session;
mod sftp;
mod sftp_traffic;
mod terminal;

pub use connection::{SshError, serve};
pub use login::{DEFAULT_USER, Destination};

use tidepool_host_client::ClientError;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::ApiError;

type Result<T, E = ClientError> = std::result::Result<T, E>;

fn fail(text: impl Into<String>) -> ClientError {
    ApiError::new(ErrorKind::Failed, text).into()
}
