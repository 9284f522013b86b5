//! Accepts the connections of a sandbox, and chooses the way of each: HTTP, opened TLS or a tunnel.

use std::io::{self, Cursor};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt::set_socket_linger;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::exchange::{Client, Usage, serve_http};
use crate::proxy::{EgressProxy, Settings};
use crate::refusal::Refusal;
use crate::rules::Treatment;
use crate::sniff::{Protocol, recognize};
use crate::target::Destination;
use crate::tunnel::{admit_tunnel, join_sockets};
use crate::upstream::{Duplex, Stream, connect, connect_tls};

/// Further connections of a sandbox wait.
const MAX_CONNECTIONS: usize = 512;
const MAX_SNIFFED_BYTES: usize = 64 << 10;
/// A client that is silent for so long may be waiting for its server's greeting.
const GREETING_TIME: Duration = Duration::from_millis(250);
/// The time for the rest of a client's first message.
const SNIFF_TIME: Duration = Duration::from_secs(2);
/// The time that a silent client gets, if only a name can allow its connection.
const NAMING_TIME: Duration = Duration::from_secs(15);
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(300);

/// Serves a sandbox. Dropping the future closes all its connections.
pub async fn serve(proxy: Arc<EgressProxy>) {
    let (mut tasks, ledger) = (JoinSet::new(), proxy.ledger.clone());
    tasks.spawn(async move {
        loop {
            ledger.expire_entries().await;
            sleep(EXPIRY_INTERVAL).await;
        }
    });
    loop {
        while tasks.try_join_next().is_some() {}
        if tasks.len() > MAX_CONNECTIONS {
            tasks.join_next().await;
        }
        let Ok((stream, address)) = proxy.keeper.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let _ = stream.set_nodelay(true);
        let port = stream.peer_addr().map_or(0, |peer| peer.port());
        let client = Client {
            proxy: proxy.clone(),
            address,
            port,
            usage: None.into(),
        };
        tasks.spawn(serve_while_allowed(client.into(), stream));
    }
}

async fn serve_while_allowed(client: Arc<Client>, stream: TcpStream) {
    let mut settings = client.proxy.settings.subscribe();
    let first = settings.borrow().clone();
    let is_forbidden = |now: &Settings| {
        client
            .usage
            .lock()
            .as_ref()
            .is_some_and(|u| must_close(u, &first, now))
    };
    tokio::select! {
        biased;
        () = async { drop(settings.wait_for(is_forbidden).await) } => {}
        served = choose_way(&client, stream) => {
            if let Some(refusal) = served.as_ref().err().and_then(|e| e.get_ref()?.downcast_ref()) {
                client.proxy.note_refusal(refusal);
            }
        }
    }
}

fn must_close(usage: &Usage, first: &Settings, now: &Settings) -> bool {
    let (old, new) = (&first.rules.policy, &now.rules.policy);
    let is_stricter = now.treatment() != first.treatment() && now.treatment() != Treatment::Pass;
    let may_need_reading =
        (&old.secrets, &old.headers, &old.opaque) != (&new.secrets, &new.headers, &new.opaque);
    now.rules.judge(&usage.to).is_none() && !new.report_only
        || usage.is_opaque && (is_stricter || may_need_reading)
}

impl From<Refusal> for io::Error {
    fn from(refusal: Refusal) -> Self {
        Self::other(refusal)
    }
}

async fn choose_way(client: &Arc<Client>, mut stream: TcpStream) -> io::Result<()> {
    let (proxy, address) = (&client.proxy, client.address);
    let greeter = async {
        let to = proxy.guess_destination(address).await;
        let server: Stream = Box::new(connect(proxy, &to).await?);
        Ok((to, server))
    };
    let Some((protocol, start)) = read_start(client, &mut stream, greeter).await? else {
        return Ok(());
    };
    let to = match protocol {
        Protocol::Http => return serve_http(client.clone(), prepend(start, stream), None).await,
        Protocol::Other => proxy.guess_destination(address).await,
        Protocol::Tls { name, may_be_http } => {
            let to = Destination { name, address };
            if may_be_http && needs_opening(proxy, &to).await {
                return open_tls(client, prepend(start, stream), to).await;
            }
            to
        }
    };
    // Until the regular end, a close resets the connection: half a stream must not look whole.
    set_socket_linger(&stream, Some(Duration::ZERO))?;
    client.note_usage(&to, true);
    // Noted here, since the client's command may end as soon as the socket closes.
    let note = |refusal: &Refusal| proxy.note_refusal(refusal);
    let _ticket = admit_tunnel(proxy, &to).await.inspect_err(note)?;
    let mut server = connect(proxy, &to).await.inspect_err(note)?;
    server.write_all(&start).await?;
    join_sockets(&stream, &server).await?;
    Ok(set_socket_linger(&stream, None)?)
}

/// A forbidden connection is opened too, so that its client can read the reason.
async fn needs_opening(proxy: &EgressProxy, to: &Destination) -> bool {
    if let Err(refusal) = proxy.judge(to) {
        proxy.note_refusal(&refusal);
        return true;
    }
    !proxy.rules().is_opaque(to)
        && (proxy.treatment() != Treatment::Pass
            || !proxy
                .find_additions(to)
                .await
                .is_ok_and(|found| found.is_empty()))
}

async fn open_tls(client: &Arc<Client>, stream: Stream, to: Destination) -> io::Result<()> {
    let proxy = &client.proxy;
    let acceptor = TlsAcceptor::from(proxy.certificates.obtain_config(to.host())?);
    let mut stream = acceptor.accept(stream).await.map_err(|e| {
        Refusal::failed(format!(
            "a client of {to} broke off TLS with the host: {e}; one with roots \
             of its own needs --opaque"
        ))
    })?;
    if stream.get_ref().1.alpn_protocol().is_some() {
        return serve_http(client.clone(), Box::new(stream), Some(to)).await;
    }
    let greeter = async { Ok((to.clone(), connect_tls(proxy, &to).await?)) };
    match read_start(client, &mut stream, greeter).await? {
        None => Ok(()),
        Some((Protocol::Http, start)) => {
            serve_http(client.clone(), prepend(start, stream), Some(to)).await
        }
        Some((_, start)) => {
            let server = connect_tls(proxy, &to).await?;
            join_streams(client, &to, &mut prepend(start, stream), server).await
        }
    }
}

/// Reads the client's first message. If the server that `greeter` reaches speaks first, this serves
/// the whole connection as a tunnel, and returns `None`.
async fn read_start(
    client: &Client,
    stream: &mut impl Duplex,
    greeter: impl Future<Output = Result<(Destination, Stream), Refusal>>,
) -> io::Result<Option<(Protocol, Vec<u8>)>> {
    let greeted = async {
        sleep(GREETING_TIME).await;
        let (to, mut server) = match greeter.await {
            Ok(reached) => reached,
            Err(refusal) => {
                sleep(NAMING_TIME).await;
                return Err(refusal.into());
            }
        };
        // All that has arrived: many clients expect the greeting in one read.
        let mut greeting = Vec::with_capacity(MAX_SNIFFED_BYTES);
        if server.read_buf(&mut greeting).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        io::Result::Ok((to, prepend(greeting, server)))
    };
    let mut start = Vec::with_capacity(4096);
    let greeted = tokio::select! {
        biased;
        read = stream.read_buf(&mut start) => read.map(|_| None)?,
        greeted = greeted => Some(greeted?),
    };
    if let Some((to, server)) = greeted {
        return join_streams(client, &to, stream, server)
            .await
            .map(|()| None);
    }
    loop {
        if let Some(protocol) = recognize(&start) {
            return Ok(Some((protocol, start)));
        }
        let read = timeout(SNIFF_TIME, stream.read_buf(&mut start)).await;
        if read.unwrap_or(Ok(0))? == 0 || start.len() > MAX_SNIFFED_BYTES {
            return Ok(Some((Protocol::Other, start)));
        }
    }
}

async fn join_streams(
    client: &Client,
    to: &Destination,
    stream: &mut impl Duplex,
    mut server: Stream,
) -> io::Result<()> {
    client.note_usage(to, true);
    let _ticket = admit_tunnel(&client.proxy, to).await?;
    tokio::io::copy_bidirectional(stream, &mut server)
        .await
        .map(drop)
}

fn prepend(start: Vec<u8>, stream: impl Duplex + 'static) -> Stream {
    let (reader, writer) = tokio::io::split(stream);
    Box::new(tokio::io::join(Cursor::new(start).chain(reader), writer))
}
