//! The host's side of the proxy. The daemon's `egress/` implements it for one instance.

use std::io;
use std::net::SocketAddrV4;

use async_trait::async_trait;
use tidepool_proto::api::egress::WriteInfo;
use tokio::net::TcpStream;

use crate::entry::{Entry, LedgerMark};
use crate::model_servers::Reach;
use crate::secrets::Secret;

#[async_trait]
pub trait Keeper: Send + Sync {
    /// Returns the sandbox's next connection, with the address that it was meant for.
    async fn accept(&self) -> io::Result<(TcpStream, SocketAddrV4)>;

    /// An address beyond both `reach` and the sandbox's network is `PermissionDenied`. Only a model
    /// server has a `reach`, and the connection to such a server can outlive the instance.
    async fn connect(&self, to: SocketAddrV4, reach: Option<Reach>) -> io::Result<TcpStream>;

    /// Notes a connection that the daemon's end would cut. Dropping the result notes its end.
    fn note_connection(&self, to: SocketAddrV4) -> Box<dyn Send + Sync>;

    /// Counts the bytes that a client in the sandbox has yet to read.
    async fn count_unread_bytes(&self, server_port: u16, client_port: u16) -> u64;

    async fn read_secret(&self, name: &str) -> io::Result<Option<Secret>>;

    /// Commits an entry, fenced by the epoch. An empty attachment keeps the present one.
    async fn save_entry(&self, entry: &Entry, attachment: &[u8]) -> io::Result<()>;

    async fn read_attachment(&self, number: u64) -> io::Result<Vec<u8>>;

    async fn remove_entry(&self, entry: &Entry) -> io::Result<()>;

    /// Lists the marks of all checkpoints that the sandbox has.
    async fn list_marks(&self) -> io::Result<Vec<LedgerMark>>;

    fn epoch(&self) -> u64;

    /// Returns false if another host may run the sandbox by now.
    fn has_lease(&self) -> bool;

    /// Returns the time, the turn and the commands for a new entry.
    fn describe_moment(&self) -> WriteInfo;

    /// Adds an event to the log.
    fn report(&self, effect: &str, text: &str);
}
