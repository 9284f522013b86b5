//! Gives the egress proxy of one instance its router, the store and the event log.

use std::io;
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use tidepool_egress::{Entry, Keeper, LedgerMark, Reach, Secret};
use tidepool_proto::api::egress::WriteInfo;
use tidepool_proto::{Epoch, SandboxId};
use tidepool_runtime::Router;
use tokio::net::TcpStream;

use crate::backend::instance::Instance;
use crate::clock::now_ms;
use crate::context::HostContext;
use crate::egress::open_connections::OpenConnections;
use crate::events::NewEvent;
use crate::sandbox::Sandbox;

/// An entry names no commands if more ran.
const MAX_COMMANDS: usize = 16;

pub(super) struct InstanceKeeper {
    pub(super) host: Arc<HostContext>,
    pub(super) sandbox: Arc<Sandbox>,
    pub(super) instance: Arc<dyn Instance>,
    pub(super) router: Arc<Router>,
    pub(super) connections: Arc<OpenConnections>,
    pub(super) epoch: Arc<AtomicU64>,
}

impl InstanceKeeper {
    fn holder(&self) -> (SandboxId, Epoch) {
        (self.sandbox.id, Epoch(self.epoch()))
    }
}

#[async_trait]
impl Keeper for InstanceKeeper {
    async fn accept(&self) -> io::Result<(TcpStream, SocketAddrV4)> {
        self.router.accept().await
    }

    async fn connect(&self, to: SocketAddrV4, reach: Option<Reach>) -> io::Result<TcpStream> {
        match reach {
            None => self.router.connect(to).await,
            Some(reach) => self.router.connect_from_host(to, reach).await,
        }
    }

    fn note_connection(&self, to: SocketAddrV4) -> Box<dyn Send + Sync> {
        Box::new(self.connections.add(to))
    }

    async fn count_unread_bytes(&self, server_port: u16, client_port: u16) -> u64 {
        self.instance
            .count_unread_bytes(server_port, client_port)
            .await
    }

    async fn read_secret(&self, name: &str) -> io::Result<Option<Secret>> {
        self.host
            .store
            .find_secret_for(&self.sandbox.record.name, name)
            .await
            .map_err(io::Error::other)
    }

    async fn save_entry(&self, entry: &Entry, attachment: &[u8]) -> io::Result<()> {
        let saved = self.host.store.save_entry(self.holder(), entry, attachment);
        saved.await.map_err(io::Error::other)
    }

    async fn read_attachment(&self, number: u64) -> io::Result<Vec<u8>> {
        let read = self.host.store.read_attachment(self.sandbox.id, number);
        read.await.map_err(io::Error::other)
    }

    async fn remove_entry(&self, entry: &Entry) -> io::Result<()> {
        let removed = self.host.store.remove_entry(self.holder(), entry);
        removed.await.map_err(io::Error::other)
    }

    async fn list_marks(&self) -> io::Result<Vec<LedgerMark>> {
        let store = &self.host.store;
        let manifests = store
            .manifests(self.sandbox.id)
            .await
            .map_err(io::Error::other)?;
        let notes = manifests
            .iter()
            .map(|(_, manifest)| store.open_notes(manifest));
        notes
            .map(|notes| Ok(notes.map_err(io::Error::other)?.ledger))
            .collect()
    }

    fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    fn has_lease(&self) -> bool {
        self.host
            .lease
            .as_ref()
            .is_none_or(|lease| lease.is_valid())
    }

    fn describe_moment(&self) -> WriteInfo {
        let after_turn = self.sandbox.info().turn.0;
        let running = self.sandbox.running_commands().lock();
        let named = running
            .iter()
            .filter(|c| !c.has_ended && running.len() <= MAX_COMMANDS);
        WriteInfo {
            time_ms: now_ms(),
            after_turn,
            commands: named.map(|command| command.key.clone()).collect(),
            ..WriteInfo::default()
        }
    }

    fn report(&self, effect: &str, text: &str) {
        let name = &self.sandbox.record.name;
        let event = NewEvent::new("egress.noted", format!("sandbox {name}: {text}"));
        let event = event.with("effect", effect).about(name, self.sandbox.id);
        self.host.events.note(event);
    }
}
