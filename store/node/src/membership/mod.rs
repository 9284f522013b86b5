//! How this node belongs to a cluster: its identity, its certificates, how it joins, and how it
//! follows the list of nodes. The records of hosts and their supervisor are here too.

pub(crate) mod caller;
pub(crate) mod clocks;
pub(crate) mod clones;
pub(crate) mod cluster;
pub(crate) mod discovery;
pub(crate) mod expiry;
pub(crate) mod features;
pub(crate) mod founding;
pub(crate) mod host_news;
pub(crate) mod host_records;
pub(crate) mod identity;
pub(crate) mod issued;
pub(crate) mod join;
pub(crate) mod member;
pub(crate) mod moved_nodes;
pub(crate) mod pki;
pub(crate) mod releases;
pub(crate) mod removal;
pub(crate) mod renewal;
pub(crate) mod secret;
pub(crate) mod supervisor;
