//! The gateway's routes over HTTPS. `tidepool-host --e2b-tls-cert` calls [`serve_https`].

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::serve::Listener;
use axum::{Extension, Router};
use tidepool_basics::tasks;
use tidepool_basics::tls::crypto_provider;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::server::TlsStream;

/// Handshakes at a time. Others wait in the kernel's queue.
const MAX_HANDSHAKES: usize = 512;
const HANDSHAKE_TIME: Duration = Duration::from_secs(10);

/// Marks the requests that came over TLS.
#[derive(Clone, Copy)]
pub(crate) struct OverTls;

/// The PEM files of a server's certificate.
pub struct TlsFiles {
    pub chain: PathBuf,
    pub key: PathBuf,
}

impl TlsFiles {
    fn read_times(&self) -> [Option<SystemTime>; 2] {
        [&self.chain, &self.key].map(|file| file.metadata().and_then(|m| m.modified()).ok())
    }

    fn load(&self) -> Result<TlsAcceptor, String> {
        let refuse = |file: &Path, why: &dyn Display| {
            format!("cannot use {} for the E2B API: {why}", file.display())
        };
        let chain = CertificateDer::pem_file_iter(&self.chain)
            .and_then(|certificates| certificates.collect::<Result<Vec<_>, _>>())
            .map_err(|e| refuse(&self.chain, &e))?;
        if chain.is_empty() {
            return Err(refuse(&self.chain, &"it holds no certificate"));
        }
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(|e| refuse(&self.key, &e))?;
        let mut config = ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|e| refuse(&self.key, &e))?;
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config).into())
    }
}

/// Serves routes in the background. Fails if the files or the address cannot be used.
pub async fn serve_https(addr: SocketAddr, routes: Router, files: TlsFiles) -> Result<(), String> {
    let (loaded, acceptor) = (files.read_times(), files.load()?);
    let tcp = TcpListener::bind(addr).await;
    let listener = TlsListener {
        tcp: tcp.map_err(|e| format!("listening on {addr}: {e}"))?,
        files,
        loaded,
        acceptor,
        handshakes: JoinSet::new(),
    };
    let routes = routes.layer(Extension(OverTls));
    tasks::spawn(axum::serve(listener, routes).into_future());
    Ok(())
}

struct TlsListener {
    tcp: TcpListener,
    files: TlsFiles,
    /// The times of the files at the last attempt to load them.
    loaded: [Option<SystemTime>; 2],
    acceptor: TlsAcceptor,
    handshakes: JoinSet<Option<(TlsStream<TcpStream>, SocketAddr)>>,
}

impl TlsListener {
    fn begin_handshake(&mut self, stream: TcpStream, addr: SocketAddr) {
        let times = self.files.read_times();
        if std::mem::replace(&mut self.loaded, times) != times {
            match self.files.load() {
                Ok(renewed) => self.acceptor = renewed,
                Err(error) => tracing::warn!(error, "the E2B API keeps its certificate"),
            }
        }
        // Lines of output are small and wanted at once.
        let _ = stream.set_nodelay(true);
        let handshake = tokio::time::timeout(HANDSHAKE_TIME, self.acceptor.accept(stream));
        (self.handshakes).spawn(async move { Some((handshake.await.ok()?.ok()?, addr)) });
    }
}

impl Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let has_room = self.handshakes.len() < MAX_HANDSHAKES;
            tokio::select! {
                (stream, addr) = Listener::accept(&mut self.tcp), if has_room => {
                    self.begin_handshake(stream, addr);
                }
                Some(ended) = self.handshakes.join_next() => {
                    if let Ok(Some(connection)) = ended {
                        return connection;
                    }
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }
}
