//! Accepts the connections of a sandbox, and chooses the way of each: HTTP, opened TLS or a tunnel.

use std::io::{self, Cursor};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt::set_socket_linger;
use tidepool_model_proxy::Contact;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::exchange::{Client, Usage};
use crate::knock::take_spare;
use crate::proxy::{EgressProxy, Settings, WEB_PORTS};
use crate::refusal::Refusal;
use crate::rules::Treatment;
use crate::server::Duplex;
use crate::session::serve_http;
use crate::sniff::{Protocol, recognize};
use crate::steps::note_unrecognized;
use crate::target::Destination;
use crate::tunnel::{admit_tunnel, join_sockets};
use crate::upstream::{Link, connect, connect_tls};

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
            first_call: None.into(),
            spare: take_spare(&proxy, address),
        };
        tasks.spawn(serve_while_allowed(client, stream));
    }
}

async fn serve_while_allowed(client: Client, mut stream: TcpStream) {
    let models = client.proxy.find_interceptor(client.address).await;
    *client.first_call.lock() = models.map(|models| models.begin_unread_call());
    let _open = (models.is_none()).then(|| client.proxy.keeper.note_connection(client.address));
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
        served = choose_way(&client, &mut stream) => {
            let Err(e) = served else { return };
            // Before the close, since the client's command may end as soon as that comes.
            if let Some(refusal) = e.get_ref().and_then(|cause| cause.downcast_ref()) {
                client.proxy.note_refusal(refusal);
            }
            // An early end passes as an end, and each other failure as a reset.
            if e.kind() != io::ErrorKind::UnexpectedEof {
                let _ = set_socket_linger(&stream, Some(Duration::ZERO));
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

async fn choose_way(client: &Client, stream: &mut TcpStream) -> io::Result<()> {
    let (proxy, address) = (&client.proxy, client.address);
    let Some((protocol, start)) = read_start(client, stream, None).await? else {
        return Ok(());
    };
    let to = match protocol {
        Protocol::Http => return serve_http(client, prepend(start, stream), None).await,
        Protocol::Other => proxy.guess_destination(address).await,
        Protocol::Tls { name, may_be_http } => {
            let to = Destination { name, address };
            if may_be_http && needs_opening(proxy, &to).await {
                return open_tls(client, prepend(start, stream), to).await;
            }
            proxy.note_unopened(&to).await;
            to
        }
    };
    let spare = client.spare.take();
    // The client has only tried the port of an allowed name.
    if start.is_empty() && spare.is_some() && WEB_PORTS.contains(&address.port()) {
        return Ok(());
    }
    // Until the regular end, a close resets the connection: half a stream must not look whole.
    set_socket_linger(&*stream, Some(Duration::ZERO))?;
    client.note_usage(&to, true);
    client.name_tunnel();
    proxy.check_address(&to).await?;
    if !start.is_empty() {
        note_unrecognized(proxy, &to, " (opaque, or not HTTP/1)").await;
    }
    let _ticket = admit_tunnel(proxy, &to).await?;
    let mut server = connect(proxy, &to, spare).await?;
    // The host cannot see the answers in a tunnel, so the connection stands for one.
    let watch = proxy.watch_server(&to).await;
    watch(Contact::Answered);
    server.write_all(&start).await?;
    join_sockets(stream, &server).await?;
    Ok(set_socket_linger(&*stream, None)?)
}

/// A forbidden connection is opened too, so that its client can read the reason.
async fn needs_opening(proxy: &EgressProxy, to: &Destination) -> bool {
    if let Err(refusal) = proxy.judge(to) {
        proxy.note_refusal(&refusal);
        return true;
    }
    !proxy.rules().is_opaque(to)
        && (proxy.treatment() != Treatment::Pass
            || proxy.is_model_server(to).await
            || proxy.check_address(to).await.is_err()
            || !proxy
                .find_additions(to)
                .await
                .is_ok_and(|found| found.is_empty()))
}

async fn open_tls(client: &Client, stream: impl Duplex, to: Destination) -> io::Result<()> {
    let proxy = &client.proxy;
    let acceptor = TlsAcceptor::from(proxy.certificates.obtain_config(to.host())?);
    let mut stream = acceptor.accept(stream).await.map_err(|e| {
        Refusal::failed(format!(
            "a client of {to} broke off TLS with the host: {e}; give a client with roots of its \
             own the file /etc/tidepool/egress-roots.pem, or use --opaque, which ends secrets and \
             the ledger there"
        ))
    })?;
    let start = if stream.get_ref().1.alpn_protocol().is_some() {
        Some((Protocol::Http, Vec::new()))
    } else {
        read_start(client, &mut stream, Some(&to)).await?
    };
    match start {
        None => Ok(()),
        Some((Protocol::Http, start)) => serve_http(client, prepend(start, stream), Some(to)).await,
        Some((_, start)) => {
            let server = connect_tls(proxy, &to, client.spare.take()).await?;
            join_streams(client, &to, &mut prepend(start, stream), server).await
        }
    }
}

/// Reads the client's first message, within the TLS to `tls` if that is given. If the server speaks
/// first, this serves the whole connection as a tunnel, and returns `None`.
async fn read_start(
    client: &Client,
    stream: &mut impl Duplex,
    tls: Option<&Destination>,
) -> io::Result<Option<(Protocol, Vec<u8>)>> {
    let mut start = Vec::with_capacity(4096);
    if let Ok(read) = timeout(GREETING_TIME, stream.read_buf(&mut start)).await {
        read?;
    } else {
        let (to, mut server) = match reach_greeter(client, tls).await {
            Ok(reached) => reached,
            Err(refusal) => {
                let read = timeout(NAMING_TIME, stream.read_buf(&mut start)).await;
                read.map_err(|_| refusal)??;
                return sniff(stream, start).await.map(Some);
            }
        };
        // All that has arrived: many clients expect the greeting in one read.
        let mut greeting = Vec::with_capacity(MAX_SNIFFED_BYTES);
        let has_client_spoken = tokio::select! {
            biased;
            read = stream.read_buf(&mut start) => read.map(|_| true)?,
            read = server.read_buf(&mut greeting) => read.map(|_| false)?,
        };
        if !has_client_spoken {
            if !greeting.is_empty() {
                join_streams(client, &to, stream, prepend(greeting, server)).await?;
            }
            return Ok(None);
        }
        client.spare.put(server);
    }
    sniff(stream, start).await.map(Some)
}

/// Returns the connection on which the server of a silent client may greet it.
async fn reach_greeter(
    client: &Client,
    tls: Option<&Destination>,
) -> Result<(Destination, Link), Refusal> {
    let (proxy, spare) = (&client.proxy, client.spare.take());
    if let Some(to) = tls {
        return Ok((to.clone(), connect_tls(proxy, to, spare).await?));
    }
    let to = proxy.guess_destination(client.address).await;
    let link = match spare {
        Some(link) => link,
        None => Link::Left(connect(proxy, &to, None).await?),
    };
    Ok((to, link))
}

async fn sniff(stream: &mut impl Duplex, mut start: Vec<u8>) -> io::Result<(Protocol, Vec<u8>)> {
    loop {
        if let Some(protocol) = recognize(&start) {
            return Ok((protocol, start));
        }
        let read = timeout(SNIFF_TIME, stream.read_buf(&mut start)).await;
        if read.unwrap_or(Ok(0))? == 0 || start.len() > MAX_SNIFFED_BYTES {
            return Ok((Protocol::Other, start));
        }
    }
}

async fn join_streams(
    client: &Client,
    to: &Destination,
    stream: &mut impl Duplex,
    mut server: impl Duplex,
) -> io::Result<()> {
    client.note_usage(to, true);
    client.name_tunnel();
    client.proxy.check_address(to).await?;
    let _ticket = admit_tunnel(&client.proxy, to).await?;
    let watch = client.proxy.watch_server(to).await;
    watch(Contact::Answered);
    tokio::io::copy_bidirectional(stream, &mut server)
        .await
        .map(drop)
}

fn prepend(start: Vec<u8>, stream: impl Duplex) -> impl Duplex {
    let (reader, writer) = tokio::io::split(stream);
    tokio::io::join(Cursor::new(start).chain(reader), writer)
}
