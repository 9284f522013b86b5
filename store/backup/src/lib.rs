//! Backups of one domain's sandboxes and images, in a directory or an S3 bucket. `tidepool-host`
//! makes and restores them; `docs/design/77-backups.md` has the reasons.
//!
//! Layers, from top to bottom; imports go down:
//! - `create`, `restore`, `verify`, `prune`: one operation each
//! - `history`, `chunk_upload`: records on their way from the store, and chunks on theirs into it
//! - `pack_writer`, `pack_reader`, `walk`: chunks on their way into packs and out of them
//! - `repository`, `lock`: the objects of a location, and the right to change them
//! - `snapshot`, `index`, [`key_file`], `sealing`: the stored formats, see
//!   `docs/reference/formats.md`
//! - `bucket`, `s3`, `location`: requests to a directory or to S3
//! - `error`
//!
//! Invariants:
//! - A backup exists once its snapshot is written. All its packs are durable before that.
//! - A snapshot lists every pack that it needs, and a pack never changes.
//! - Only the holder of the lock adds or deletes snapshots and packs.

mod bucket;
mod chunk_upload;
mod create;
mod error;
mod history;
mod hold;
mod index;
pub mod key_file;
mod location;
mod lock;
mod pack_reader;
mod pack_writer;
mod prune;
mod repository;
mod restore;
mod rule_warning;
mod s3;
mod sealing;
mod snapshot;
mod verify;
mod walk;

pub use bucket::Bucket;
pub use create::{READ_LIST_ROWS, Source, create_backup};
pub use error::{BackupError, Result};
pub use location::Location;
pub use lock::Lock;
pub use pack_reader::show_backup;
pub use prune::{KeepRule, prune_backups, remove_backup};
pub use repository::{Progress, Repository};
pub use restore::{Destination, RowAdapter, restore_backup};
pub use s3::{CredentialSource, S3Options};
pub use verify::verify_backup;
