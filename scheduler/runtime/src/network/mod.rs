//! The network of a sandbox: its namespace and, if asked for, its route to the outside.
//!
//! The modules from top to bottom:
//! - `upkeep` holds the routes of all sandboxes, and repairs them when the host changes;
//! - `nat` makes one route, and `host_table` keeps the host's rules for all; `rules` has the text
//!   of the packet filters; `resolver` serves the DNS of a route;
//! - `router` hands the traffic of a filtered sandbox to the host, and `gate` its handshakes;
//! - `tap` makes the links of a microVM, and `hub` those of a group;
//! - `firewall`, `forwarding`, `host_routes`, `changes` and `resolv_conf` deal with the host;
//! - `netns`, `tools`, `links`, `table_requests` and `netlink` are their means.

mod changes;
pub(crate) mod firewall;
mod forwarding;
mod gate;
mod host_routes;
mod host_table;
pub(crate) mod hub;
mod links;
mod nat;
mod netlink;
pub(crate) mod netns;
pub(crate) mod resolv_conf;
mod resolver;
pub(crate) mod router;
mod rules;
mod table_requests;
pub(crate) mod tap;
mod tools;
pub(crate) mod traffic;
pub(crate) mod unread_bytes;
pub(crate) mod upkeep;
pub(crate) mod waiting;
