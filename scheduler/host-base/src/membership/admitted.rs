//! A connection to the API, over TLS or the socket, that fails once its certificate is revoked or
//! has expired, or once its pass ends.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use tidepool_proto::certificates::Serial;
use tidepool_store_node::Role;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::membership::pass::{Pass, describe_end};
use crate::membership::revocations::Revocations;

pub struct AdmittedStream<S = TlsStream<TcpStream>> {
    pub stream: S,
    pub pass: Pass,
    pub certificate: Option<ShownCertificate>,
}

pub struct ShownCertificate {
    pub(super) role: Option<Role>,
    pub(super) serial: Serial,
    pub(super) revocations: Arc<Revocations>,
}

impl AdmittedStream {
    pub fn role(&self) -> Option<&Role> {
        self.certificate.as_ref()?.role.as_ref()
    }

    /// Names the holder of its certificate.
    pub fn holder(&self) -> Option<String> {
        let shown = self.stream.get_ref().1.peer_certificates()?.first()?;
        tidepool_store_node::holder_of(shown).ok()
    }
}

impl<S: Unpin> AdmittedStream<S> {
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        let is_revoked = |shown: &ShownCertificate| shown.revocations.contains(&shown.serial);
        if self.certificate.as_ref().is_some_and(is_revoked) {
            return Err(describe_end());
        }
        self.pass.check(cx)?;
        Ok(Pin::new(&mut self.stream))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AdmittedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().check(cx)?.poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AdmittedStream<S> {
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
