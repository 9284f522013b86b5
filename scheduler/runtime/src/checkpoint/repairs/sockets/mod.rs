//! Repairs of TCP connections and unix sockets.

pub(crate) mod queued_bytes;
pub(crate) mod socket_files;
pub(crate) mod tcp;
pub(crate) mod unix_clients;
pub(crate) mod unix_pairs;
pub(crate) mod unix_sockets;
