//! The egress proxy: all traffic of a filtered sandbox passes it. It applies the sandbox's rules,
//! puts in secrets, and keeps the ledger of writes. See `docs/design/81-egress.md`.
//!
//! Layers, from top to bottom; imports go down:
//!
//! | module | responsibility |
//! |---|---|
//! | `connection` | accepts connections, and opens their TLS where needed |
//! | `knock`, `session` | answer an attempt to connect; read the requests of one connection |
//! | `exchange`, `tunnel` | pass on an HTTP request; pass on unread bytes |
//! | `writes` | the steps of one write |
//! | `upstream` | connections and requests to servers |
//! | `server`, `wire` | HTTP/1 with one server; its messages on a stream |
//! | `proxy` | the settings and the state of one instance |
//! | `ledger`, `notes` | commit the entries; tell the user |
//! | `keeper`, `authority` | the host's side; certificates |
//! | `book`, `rules`, `target`, `secrets`, `message`, `sniff`, `refusal` | decisions, without IO |
//! | `head`, `names` | heads of HTTP/1; the addresses that names have had; both without IO |

mod authority;
mod book;
mod connection;
mod exchange;
mod head;
mod keeper;
mod knock;
mod ledger;
mod message;
mod names;
mod notes;
mod proxy;
mod refusal;
mod rules;
mod secrets;
mod server;
mod session;
mod sniff;
mod target;
mod tunnel;
mod upstream;
mod wire;
mod writes;

pub use authority::{Authority, read_roots_as_pem};
pub use book::{Book, Entry, LedgerMark};
pub use connection::serve;
pub use keeper::Keeper;
pub use knock::answer_knock;
pub use ledger::{CaptureHold, Ledger};
pub use names::KnownNames;
pub use notes::Notes;
pub use proxy::{EgressProxy, Setup};
pub use rules::{Rules, Treatment, check_endpoint};
pub use secrets::{Secret, check_secret, name_placeholder};
pub use writes::send_deferred;
