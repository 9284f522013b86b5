//! Passes a query on to the host's name servers.

use super::query::Query;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// After so long without a response, the next server is asked too.
const HEAD_START: Duration = Duration::from_secs(1);
const RESPONSE_TIME: Duration = Duration::from_secs(5);

/// A query goes on as it came, so the client itself handles a truncated response.
#[derive(Clone, Copy)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

/// Asks the servers in their order, and returns the first useful response.
pub(super) async fn ask_servers(
    servers: Vec<SocketAddr>,
    query: &Query,
    transport: Transport,
) -> Option<Vec<u8>> {
    let (mut servers, mut asked) = (servers.into_iter(), JoinSet::new());
    loop {
        if let Some(server) = servers.next() {
            let query = query.clone();
            asked.spawn(async move {
                let exchange = ask_server(server, query.as_bytes(), transport);
                let response = timeout(RESPONSE_TIME, exchange).await.ok()?.ok()?;
                query.is_settled_by(&response).then_some(response)
            });
        }
        if let Ok(ended) = timeout(HEAD_START, asked.join_next()).await
            && let Ok(Some(response)) = ended?
        {
            return Some(response);
        }
    }
}

async fn ask_server(server: SocketAddr, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    if let Transport::Tcp = transport {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, query).await?;
        return read_message(&mut stream).await;
    }
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut response = vec![0; u16::MAX.into()];
    let len = socket.recv(&mut response).await?;
    response.truncate(len);
    Ok(response)
}

pub(super) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(super) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream
        .write_all(&[&len.to_be_bytes(), message].concat())
        .await
}
