//! Ids, stored formats, wire messages, host API types and error kinds: the definitions that all
//! parts of Tidepool share.
//!
//! Nothing here does IO or reads a clock. The modules from bottom to top:
//!
//! - [`ids`], [`addresses`], [`error`], [`features`], [`needs`], [`release`], [`size`] and [`teams`];
//! - [`codec`], the byte codec of stored formats;
//! - the stored formats: [`body`], [`recipe`], [`tree`], [`turn`], [`manifest`], [`sealed`], each
//!   with a version byte, bounds checked before any allocation, and golden files in
//!   `proto/tests/golden`; `docs/reference/formats.md` describes them;
//! - [`certificates`], [`cluster`], [`events`], [`hosts`] and [`wire`], the messages of the store,
//!   defined in `proto/wire`, and [`placement`] and [`image_keys`], by which sandboxes fit hosts;
//! - [`api`], the host daemon's HTTP API, and [`exec_output`], which joins its answers for one
//!   command;
//! - [`volume`], the stored record of a volume, and [`texts`], which reads facts from sentences.
//!
//! A chunk is stored compressed, under a name that only its domain can compute:
//!
//! ```
//! use tidepool_proto::DomainKey;
//!
//! let key = DomainKey::new([7; 32]);
//! let plain = b"content of a file ".repeat(100);
//! let name = key.name(&plain);
//! let body = key.encode(&name, &plain, &[], None);
//!
//! assert!(body.len() < plain.len());
//! assert_eq!(key.open(&name, &body)?, plain);
//! assert_ne!(DomainKey::new([8; 32]).name(&plain), name);
//! # Ok::<(), tidepool_proto::FormatError>(())
//! ```

pub mod addresses;
pub mod api;
pub mod body;
pub mod certificates;
pub mod cluster;
pub mod codec;
mod cpu;
pub mod error;
pub mod events;
pub mod exec_output;
pub mod features;
pub mod history;
pub mod hosts;
pub mod ids;
pub mod image_keys;
pub mod labels;
pub mod manifest;
pub mod mask;
mod messages;
pub mod needs;
pub mod placement;
pub mod recipe;
pub mod release;
pub mod reservations;
pub mod sealed;
pub mod size;
pub mod teams;
pub mod texts;
pub mod tree;
pub mod turn;
pub mod turn_notes;
pub mod volume;
pub mod wire;

pub use body::{DomainKey, MAX_CHUNK_LEN};
pub use codec::FormatError;
pub use error::{ErrorKind, ErrorReason, RefusalReason};
pub use ids::{
    CheckpointId, ChunkName, DomainId, Epoch, GcRound, GroupId, HostId, HostRun, NodeId, SandboxId,
    SessionId, TreeId, TurnNo,
};
