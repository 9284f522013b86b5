//! The revoked certificates, as far as this host knows them. `tls.rs` refuses their connections,
//! and ends those that are open.

use std::collections::HashSet;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::RwLock;
use tidepool_proto::certificates::Serial;
use tidepool_store_client::Client;
use tidepool_store_node::Role;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::error::Result;
use crate::membership::pass::{Pass, describe_end};

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Revocations(RwLock<HashSet<Serial>>);

impl Revocations {
    /// Fetches the list, and follows it as long as the daemon lives.
    pub(crate) async fn follow(store: Client) -> Result<Arc<Self>> {
        let revocations = Arc::new(Self::default());
        revocations.fetch_new(&store).await?;
        let followed = revocations.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                if let Err(e) = followed.fetch_new(&store).await {
                    tracing::debug!(error = %e, "cannot fetch the revoked certificates");
                }
            }
        });
        Ok(revocations)
    }

    async fn fetch_new(&self, store: &Client) -> Result<()> {
        let known = self.0.read().len();
        let new = store.revocations(known).await?;
        self.0.write().extend(new);
        Ok(())
    }

    pub(super) fn contains(&self, serial: &Serial) -> bool {
        self.0.read().contains(serial)
    }
}

/// A connection that fails once its certificate is revoked, or its pass ends.
pub struct AdmittedStream {
    pub(super) stream: TlsStream<TcpStream>,
    pub(super) role: Option<Role>,
    pub(super) serial: Option<Serial>,
    pub(crate) pass: Pass,
    pub(super) revocations: Arc<Revocations>,
}

impl AdmittedStream {
    pub(crate) fn role(&self) -> Option<&Role> {
        self.role.as_ref()
    }

    /// Names the holder of its certificate.
    pub(crate) fn holder(&self) -> Option<String> {
        let shown = self.stream.get_ref().1.peer_certificates()?.first()?;
        tidepool_store_node::holder_of(shown).ok()
    }

    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut TlsStream<TcpStream>>> {
        let is_revoked = self
            .serial
            .as_ref()
            .is_some_and(|serial| self.revocations.contains(serial));
        if is_revoked {
            return Err(describe_end());
        }
        self.pass.check(cx)?;
        Ok(Pin::new(&mut self.stream))
    }
}

impl AsyncRead for AdmittedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().check(cx)?.poll_read(cx, buf)
    }
}

impl AsyncWrite for AdmittedStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().check(cx)?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().check(cx)?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().check(cx)?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}
