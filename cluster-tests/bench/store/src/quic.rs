//! Plain QUIC with the store's transport settings: the upper limit for any store over QUIC.
//! `single.rs` uses it as the baseline of reads and commits.
//!
//! The server is a separate process. It reads a `u64` from each stream and answers with that
//! number of bytes.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{Connection, Endpoint, TokioRuntime};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tidepool_store_client::transport;

use crate::process::Process;

/// The first argument that makes this program the server.
pub(crate) const FLAG: &str = "--tp-quic-server";
const NAME: &str = "bench";
const PIECE_SIZE: usize = 64 << 10;

/// A server and a connection to it.
pub(crate) struct Quic {
    connection: Connection,
    _endpoint: Endpoint,
    _server: Process,
}

impl Quic {
    pub(crate) async fn start() -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .arg(FLAG)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut server = Process::start(&mut command)?;
        let out = server.child().stdout.take().context("no stdout")?;
        let mut line = String::new();
        BufReader::new(out).read_line(&mut line)?;
        let (addr, cert) = line
            .trim()
            .split_once(' ')
            .context("the server did not start")?;
        let addr: SocketAddr = addr.parse()?;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from(hex::decode(cert)?))?;
        let tls =
            rustls::ClientConfig::builder_with_provider(tidepool_basics::tls::crypto_provider())
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_root_certificates(roots)
                .with_no_client_auth();
        let mut cfg = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
        // `true` selects the large datagrams of loopback.
        cfg.transport_config(transport::client_connection(true));
        let socket = transport::socket("127.0.0.1:0".parse()?)?;
        let endpoint = Endpoint::new(transport::endpoint(), None, socket, Arc::new(TokioRuntime))?;
        let connection = endpoint.connect_with(cfg, addr, NAME)?.await?;
        Ok(Self {
            connection,
            _endpoint: endpoint,
            _server: server,
        })
    }

    /// Fetches `each` bytes over each of `streams` parallel streams.
    pub(crate) async fn fetch(&self, streams: usize, each: u64) -> Result<Duration> {
        let begun = Instant::now();
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..streams {
            tasks.spawn(fetch_stream(self.connection.clone(), each));
        }
        while let Some(done) = tasks.join_next().await {
            ensure!(
                done?? == each,
                "the QUIC server sent another number of bytes"
            );
        }
        Ok(begun.elapsed())
    }

    /// Measures a request and an answer of eight bytes on a new stream.
    pub(crate) async fn round_trip(&self) -> Result<Duration> {
        let begun = Instant::now();
        fetch_stream(self.connection.clone(), 8).await?;
        Ok(begun.elapsed())
    }
}

async fn fetch_stream(connection: Connection, len: u64) -> Result<u64> {
    let (mut send, mut recv) = connection.open_bi().await?;
    send.write_all(&len.to_le_bytes()).await?;
    send.finish()?;
    let mut got = 0;
    while let Some(chunk) = recv.read_chunk(usize::MAX, true).await? {
        got += chunk.bytes.len() as u64;
    }
    Ok(got)
}

/// Runs the server.
pub(crate) fn serve() -> ExitCode {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build();
    let result = runtime
        .map_err(Into::into)
        .and_then(|r| r.block_on(listen()));
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("the QUIC server failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn listen() -> Result<()> {
    let made = rcgen::generate_simple_self_signed([NAME.to_owned()])?;
    let cert = made.cert.der().clone();
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der())
        .map_err(|e| anyhow::anyhow!("{e}"))?;
    let tls = rustls::ServerConfig::builder_with_provider(tidepool_basics::tls::crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![cert.clone()], key)?;
    let mut cfg = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
    cfg.transport_config(transport::connection(true));
    let socket = transport::socket("127.0.0.1:0".parse()?)?;
    let runtime = Arc::new(TokioRuntime);
    let endpoint = Endpoint::new(transport::endpoint(), Some(cfg), socket, runtime)?;
    println!("{} {}", endpoint.local_addr()?, hex::encode(&cert));
    let piece = Bytes::from(vec![0x5a; PIECE_SIZE]);
    while let Some(incoming) = endpoint.accept().await {
        let connection = incoming.await?;
        while let Ok((send, recv)) = connection.accept_bi().await {
            let piece = piece.clone();
            tokio::spawn(async move {
                // The client notices a broken stream.
                let _ = answer(send, recv, piece).await;
            });
        }
    }
    Ok(())
}

async fn answer(
    mut send: quinn::SendStream,
    mut recv: quinn::RecvStream,
    piece: Bytes,
) -> Result<()> {
    let mut len = [0; 8];
    recv.read_exact(&mut len).await?;
    let mut left = u64::from_le_bytes(len);
    while left > 0 {
        let now = left.min(PIECE_SIZE as u64);
        send.write_chunk(piece.slice(..now as usize)).await?;
        left -= now;
    }
    send.finish()?;
    Ok(())
}
