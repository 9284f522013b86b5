//! QUIC connections to nodes.
//!
//! - `pool`: one connection for each address
//! - `exchange`: one request and its reply; decides when a node is given up
//! - `liveness`: detects a node that has fallen silent
//! - `frame`, `buffers`, `transport`, `tls`: frames on a stream, their memory, and settings, which
//!   nodes use as well

pub mod buffers;
pub(crate) mod exchange;
pub mod frame;
pub(crate) mod liveness;
pub(crate) mod pool;
pub(crate) mod tls;
pub mod transport;
