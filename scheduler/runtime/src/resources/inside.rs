//! The methods of [`Resources`] by which the host reaches a sandbox's network and its mounted root.

use super::Resources;
use super::record::Record;
use crate::config::{Layers, SandboxName};
use crate::error::{Context, Result, blocking};
use crate::network::netns;
use crate::network::router::Router;
use crate::network::traffic::{Traffic, read_traffic};
use crate::root::user_namespace::run_as_root_inside;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

impl Resources {
    /// Returns the router of a sandbox, whose traffic is filtered from now on. Returns `None` for a
    /// sandbox without a network.
    pub async fn filter_traffic(&self, name: &SandboxName) -> Result<Option<Arc<Router>>> {
        let mut record = self.records.get(name)?;
        if !std::mem::replace(&mut record.filtered, true) {
            self.records.save(&record)?;
        }
        self.networks.filter_traffic(name).await
    }

    /// Listens on the loopback of a sandbox's network, for services that the host offers it.
    pub async fn listen_inside(
        &self,
        name: &SandboxName,
        port: u16,
    ) -> Result<tokio::net::TcpListener> {
        let netns = self.records.get(name)?.netns;
        let listener = blocking(move || netns::listen(&netns, port)).await?;
        tokio::net::TcpListener::from_std(listener)
            .context(|| format!("cannot use the listener on port {port} inside the sandbox"))
    }

    /// Connects to a server on the loopback of a sandbox's network.
    pub async fn connect_inside(
        &self,
        name: &SandboxName,
        port: u16,
    ) -> Result<tokio::net::TcpStream> {
        netns::connect(self.records.get(name)?.netns, port).await
    }

    /// Reads how much a sandbox has exchanged with the outside.
    pub async fn read_traffic(&self, name: &SandboxName) -> Result<Traffic> {
        let record = self.records.get(name)?;
        blocking(move || read_traffic(&record)).await
    }

    /// Runs work on a new thread, whose sockets reach only as far as the sandbox's. It blocks.
    pub fn run_in_network<T: Send>(
        &self,
        name: &SandboxName,
        work: impl FnOnce() -> T + Send,
    ) -> Result<T> {
        netns::run_inside(&self.records.get(name)?.netns, || Ok(work()))
    }

    /// Returns the layers of a sandbox's root.
    pub fn layers(&self, name: &SandboxName) -> Result<Layers> {
        Ok(self.records.get(name)?.layers)
    }

    /// Notes that the directory with a sandbox's own layers was renamed.
    pub fn note_moved_layers(&self, name: &SandboxName, from: &Path, to: &Path) -> Result<()> {
        let mut record = self.records.get(name)?;
        let layers = &mut record.layers;
        for dir in [&mut layers.upper, &mut layers.work, &mut layers.merged] {
            if let Ok(inside) = dir.strip_prefix(from) {
                *dir = to.join(inside);
            }
        }
        self.records.save(&record)
    }

    /// Changes files in the mounted root of a sandbox, so that its processes see the changes.
    ///
    /// `edit` gets the root's path and the host's ids of the sandbox. The files that it makes
    /// belong to root inside.
    pub async fn edit_files<T: Send + 'static>(
        &self,
        name: &SandboxName,
        edit: impl FnOnce(&Path, Range<u32>) -> T + Send + 'static,
    ) -> Result<T> {
        let Record { layers, ids, .. } = self.records.get(name)?;
        blocking(move || run_as_root_inside(ids, || Ok(edit(&layers.merged, ids.ids())))).await
    }
}
