//! QUIC settings of clients and nodes.
//!
//! - Datagrams have up to 6000 bytes if path discovery allows it. With segmentation offload they
//!   cost less than half the CPU of standard ones; above 8 KiB offload misbehaves.
//! - One acknowledgement covers several datagrams: each costs a system call and a wake-up on both
//!   sides.
//! - The initial congestion window suits a fast local network, so that a body need not wait for it
//!   to grow.
//! - A node's window for a client's connection exceeds those of its streams together. Streams that
//!   the node leaves unread for want of memory cannot block the others.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::{
    AckFrequencyConfig, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig,
    MtuDiscoveryConfig, TokioRuntime, TransportConfig, VarInt,
};

const MTU: u16 = 6000;
/// The datagram size that QUIC requires of every path.
const MIN_MTU: u16 = 1200;
/// The number of streams that a peer may open on one connection.
pub const MAX_STREAMS: u32 = 64;

/// The code with which a node closes a connection when it refuses the caller's certificate.
pub const DENIED: u32 = 3;

/// The interval of keep-alives on a client's connection.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_millis(500);
const CLIENT_IDLE_TIMEOUT_MS: u32 = 6_000;
const PEER_IDLE_TIMEOUT_MS: u32 = 5_000;

const STREAM_WINDOW: u32 = 512 << 10;
const CONNECTION_WINDOW: u32 = (MAX_STREAMS + 16) * STREAM_WINDOW;
/// A client reads every response at once, so its window can hold the longest response with bodies.
const RESPONSE_WINDOW: u32 = 6 << 20;
/// Longer messages are bulk transfers and yield to short ones.
pub const SHORT: usize = 64 << 10;
/// The requested kernel buffer of a socket, for each direction.
const SOCKET_BUFFER: usize = 4 << 20;

/// An acknowledgement follows after this many datagrams, or after [`MAX_ACK_DELAY`].
const ACK_AFTER_DATAGRAMS: u32 = 10;
const MAX_ACK_DELAY: Duration = Duration::from_millis(5);
/// The initial congestion window in bytes.
const FIRST_WINDOW: u64 = 128 << 10;

/// Returns the settings that all connections share.
fn build_base_config() -> TransportConfig {
    let mut config = TransportConfig::default();
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(MTU);
    let mut acks = AckFrequencyConfig::default();
    acks.ack_eliciting_threshold(VarInt::from_u32(ACK_AFTER_DATAGRAMS));
    acks.max_ack_delay(Some(MAX_ACK_DELAY));
    let mut congestion = CubicConfig::default();
    congestion.initial_window(FIRST_WINDOW);
    config
        .mtu_discovery_config(Some(discovery))
        .ack_frequency_config(Some(acks))
        .congestion_controller_factory(Arc::new(congestion))
        .max_concurrent_bidi_streams(VarInt::from_u32(MAX_STREAMS))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None);
    config
}

/// Returns the settings of a client's connection, for the node's end.
pub fn connection(loopback: bool) -> Arc<TransportConfig> {
    configure_connection(loopback, STREAM_WINDOW)
}

/// Returns the settings of a client's connection, for the client's end.
pub fn client_connection(loopback: bool) -> Arc<TransportConfig> {
    configure_connection(loopback, RESPONSE_WINDOW)
}

/// Loopback carries large datagrams without discovery.
fn configure_connection(loopback: bool, stream_window: u32) -> Arc<TransportConfig> {
    let mut config = build_base_config();
    config
        .initial_mtu(if loopback { MTU } else { MIN_MTU })
        .stream_receive_window(VarInt::from_u32(stream_window))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(32 << 20)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(VarInt::from_u32(CLIENT_IDLE_TIMEOUT_MS).into()));
    // A low estimate repeats lost handshake packets early. On a longer path that costs a few bytes.
    config.initial_rtt(Duration::from_millis(if loopback { 1 } else { 100 }));
    Arc::new(config)
}

/// Returns the settings of a connection between nodes: it fails earlier and has larger windows.
pub fn peer() -> Arc<TransportConfig> {
    let mut config = build_base_config();
    config
        .initial_mtu(MIN_MTU)
        .stream_receive_window(VarInt::from_u32(4 << 20))
        .receive_window(VarInt::from_u32(64 << 20))
        .send_window(64 << 20)
        .initial_rtt(Duration::from_millis(10))
        .keep_alive_interval(Some(Duration::from_secs(1)))
        .max_idle_timeout(Some(VarInt::from_u32(PEER_IDLE_TIMEOUT_MS).into()));
    Arc::new(config)
}

/// Returns the settings of an endpoint.
pub fn endpoint() -> EndpointConfig {
    let mut config = EndpointConfig::default();
    // Valid sizes are 1200 to 65527.
    let _ = config.max_udp_payload_size(MTU);
    config
}

/// Returns the settings of a node's endpoint. After a restart with the same `reset_key`, the node
/// tells the clients of its previous run to reconnect.
pub fn node_endpoint(reset_key: Arc<dyn quinn::crypto::HmacKey>) -> EndpointConfig {
    let mut config = endpoint();
    config
        .reset_key(reset_key)
        .cid_generator(|| Box::new(RandomIds));
    config
}

/// Random connection ids. With quinn's default ids, an endpoint ignores packets for its previous
/// run instead of resetting the connection.
struct RandomIds;

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&rand::random::<[u8; 8]>())
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Opens a UDP socket with large buffers, as far as the kernel allows.
pub fn socket(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(addr)?;
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER);
    // Only a privileged process can exceed the system's limit.
    #[cfg(target_os = "linux")]
    let _ = rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER);
    let _ = rustix::net::sockopt::set_socket_send_buffer_size(&socket, SOCKET_BUFFER);
    Ok(socket)
}

/// Opens an endpoint for outgoing connections. After a failure, the next attempt needs a new one:
/// a NAT, as that of a Kubernetes Service, sends a port's packets to a dead server as long as they
/// keep coming.
pub fn open_dialer(ip: IpAddr) -> io::Result<Endpoint> {
    Endpoint::new(
        endpoint(),
        None,
        socket((ip, 0).into())?,
        Arc::new(TokioRuntime),
    )
}

/// Returns the stream priority of a message of `len` bytes.
pub fn priority(len: usize) -> i32 {
    if len > SHORT { -1 } else { 0 }
}

/// Returns whether all addresses are on this machine.
pub fn all_loopback(addrs: &[SocketAddr]) -> bool {
    addrs.iter().all(|a| a.ip().is_loopback())
}
