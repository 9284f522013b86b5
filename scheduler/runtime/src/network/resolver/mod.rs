//! The resolver of one sandbox. It listens in the sandbox's router, and asks the host's name
//! servers from the host's own network. `upkeep` starts it.
//!
//! Every query passes [`respond`].

mod query;
mod upstream;

use self::query::{NO_SUCH_NAME, Query, REFUSED, SERVER_FAILURE};
use self::upstream::{Transport, ask_servers, read_message, write_message};
use super::netns;
use super::resolv_conf::{DNS_PORT, list_host_servers};
use super::router::{NameAnswer, Router};
use crate::error::{Context, Result, blocking};
use crate::link_range::GATEWAY;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tidepool_basics::tasks;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const MAX_QUERY_BYTES: usize = 4096;
const MAX_OPEN_QUERIES: usize = 128;
const MAX_CONNECTIONS: usize = 16;
/// The resolver pauses after so many datagrams, which bounds the daemon's work for one sandbox.
const BURST: usize = 20;
/// The pause after a burst, a new connection, or a query by TCP.
const PAUSE: Duration = Duration::from_millis(10);
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Judges the names of a sandbox once it is filtered.
pub(super) type Filter = Arc<OnceLock<Arc<Router>>>;

/// Serves until it is dropped.
pub(super) struct Resolver {
    _tasks: JoinSet<()>,
}

impl Resolver {
    pub(super) async fn start(router: PathBuf, filter: Filter) -> Result<Self> {
        let failed = || "cannot start the resolver of a sandbox".to_owned();
        let bind = move || netns::run_inside(&router, || bind_sockets().context(failed));
        let (udp, tcp) = blocking(bind).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(serve_udp(
            UdpSocket::from_std(udp).context(failed)?.into(),
            filter.clone(),
        ));
        tasks.spawn(serve_tcp(
            TcpListener::from_std(tcp).context(failed)?,
            filter,
        ));
        Ok(Self { _tasks: tasks })
    }
}

fn bind_sockets() -> io::Result<(std::net::UdpSocket, std::net::TcpListener)> {
    let udp = std::net::UdpSocket::bind((GATEWAY, DNS_PORT))?;
    let tcp = std::net::TcpListener::bind((GATEWAY, DNS_PORT))?;
    udp.set_nonblocking(true)?;
    tcp.set_nonblocking(true)?;
    Ok((udp, tcp))
}

/// Returns the response to a message, or nothing if it is no query.
async fn respond(message: Vec<u8>, transport: Transport, filter: Filter) -> Option<Vec<u8>> {
    let query = Query::parse(message)?;
    // A name server may trust its own machine with updates and with whole zones.
    if !query.is_lookup() {
        return Some(query.build_failure(REFUSED));
    }
    if let Some(router) = filter.get() {
        let Some(name) = query.read_name() else {
            return Some(query.build_failure(NO_SUCH_NAME));
        };
        match router.judge_name(name).await {
            None => return Some(query.build_failure(SERVER_FAILURE)),
            Some(NameAnswer::Forbidden) => return Some(query.build_failure(NO_SUCH_NAME)),
            Some(NameAnswer::Allowed(addresses)) => {
                if let Some(response) = query.build_addresses(&addresses) {
                    return Some(response);
                }
            }
        }
    }
    let servers = tasks::spawn_blocking(list_host_servers).await.ok()?;
    let response = ask_servers(servers, &query, transport).await;
    Some(response.unwrap_or_else(|| query.build_failure(SERVER_FAILURE)))
}

async fn serve_udp(socket: Arc<UdpSocket>, filter: Filter) {
    let (mut queries, mut buffer) = (JoinSet::new(), vec![0; MAX_QUERY_BYTES]);
    loop {
        for _ in 0..BURST {
            wait_for_slot(&mut queries, MAX_OPEN_QUERIES).await;
            let Ok((len, client)) = socket.recv_from(&mut buffer).await else {
                continue;
            };
            let (message, socket) = (buffer[..len].to_vec(), socket.clone());
            let filter = filter.clone();
            queries.spawn(async move {
                let response = respond(message, Transport::Udp, filter).await?;
                socket.send_to(&response, client).await.ok()
            });
        }
        sleep(PAUSE).await;
    }
}

async fn serve_tcp(listener: TcpListener, filter: Filter) {
    let mut connections = JoinSet::new();
    loop {
        wait_for_slot(&mut connections, MAX_CONNECTIONS).await;
        if let Ok((stream, _)) = listener.accept().await {
            connections.spawn(serve_connection(stream, filter.clone()));
        }
        sleep(PAUSE).await;
    }
}

async fn serve_connection(mut stream: TcpStream, filter: Filter) -> io::Result<()> {
    loop {
        let message = timeout(IDLE_TIME, read_message(&mut stream)).await??;
        let Some(response) = respond(message, Transport::Tcp, filter.clone()).await else {
            return Ok(());
        };
        timeout(IDLE_TIME, write_message(&mut stream, &response)).await??;
        sleep(PAUSE).await;
    }
}

async fn wait_for_slot<T: 'static>(tasks: &mut JoinSet<T>, limit: usize) {
    while tasks.try_join_next().is_some() {}
    if tasks.len() >= limit {
        tasks.join_next().await;
    }
}
