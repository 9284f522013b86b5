//! The connections to the API's socket. Like those over TLS, each fails once the token of its
//! request ends. That also ends the streams of the E2B gateway, which is a client of the socket.

use std::io;

use axum::serve::Listener;
use tokio::net::unix::SocketAddr;
use tokio::net::{UnixListener, UnixStream};

use crate::membership::admitted::AdmittedStream;
use crate::membership::pass::Pass;

pub(super) struct SocketListener(pub(super) UnixListener);

impl Listener for SocketListener {
    type Io = AdmittedStream<UnixStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        let (stream, addr) = Listener::accept(&mut self.0).await;
        let admitted = AdmittedStream {
            stream,
            pass: Pass::without_end(),
            certificate: None,
        };
        (admitted, addr)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}
