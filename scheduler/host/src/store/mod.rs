//! The daemon's side of the store: chunks, images, turns, checkpoints, output and model answers.

mod batch_sender;
pub(crate) mod checkpoint_notes;
pub mod chunk_cache;
mod heartbeat;
pub mod history;
mod image_contents;
mod image_layers;
pub(crate) mod image_pulls;
pub(crate) mod image_records;
pub(crate) mod image_trial;
pub mod images;
pub(crate) mod journal;
mod keyed_locks;
pub(crate) mod local_images;
pub(crate) mod old_inits;
pub(crate) mod output;
pub(crate) mod packs;
pub(crate) mod page_servers;
pub(crate) mod records;
mod remains;
pub(crate) mod shared_images;
pub mod transfer;
pub(crate) mod unsealed;
