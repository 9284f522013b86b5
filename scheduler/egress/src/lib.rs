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
//! | `steps` | hands an agent's request for its next step to the model proxy |
//! | `writes`, `recording` | the steps of one write; its response while it passes |
//! | `upstream` | connections and requests to servers |
//! | `server`, `wire` | HTTP/1 with one server; its messages on a stream |
//! | `proxy` | the settings and the state of one instance |
//! | `ledger`, `notes` | commit the entries; tell the user |
//! | `keeper`, `authority` | the host's side; certificates |
//! | `guards`, `resemblance`, `entry` | the verdict on a write; its evidence; the stored forms |
//! | `fingerprint`, `volatile`, `summary`, `graphql`, `models` | the content of a request |
//! | `model_servers` | the servers whose steps end turns |
//! | `book`, `rules`, `target`, `secrets`, `message`, `sniff`, `refusal` | decisions, without IO |
//! | `head`, `names` | heads of HTTP/1; the addresses that names have had; both without IO |

mod authority;
mod book;
mod connection;
mod entry;
mod exchange;
mod fingerprint;
mod graphql;
mod guards;
mod head;
mod keeper;
mod knock;
mod ledger;
mod message;
mod model_servers;
mod models;
mod names;
mod notes;
mod proxy;
mod recording;
mod refusal;
mod resemblance;
mod rules;
mod secrets;
mod server;
mod session;
mod sniff;
mod steps;
mod summary;
mod target;
mod tunnel;
mod upstream;
mod volatile;
mod wire;
mod writes;

pub use authority::{Authority, read_roots_as_pem};
pub use book::{Book, Start, select_inherited};
pub use connection::serve;
pub use entry::{Entry, LedgerMark};
pub use keeper::Keeper;
pub use knock::answer_knock;
pub use ledger::{CaptureHold, Ledger, PATIENCE, Patience};
pub use model_servers::{
    ModelServers, Reach, check_model_servers, list_named_servers, names_private_address,
};
pub use names::KnownNames;
pub use notes::Notes;
pub use proxy::{EgressProxy, Setup};
pub use rules::{Rules, Treatment, check_endpoint};
pub use secrets::{Secret, check_secret, name_placeholder};
pub use writes::send_deferred;
