//! The daemon's side of the store: chunks, turns, checkpoints, output and model answers.

mod batch_sender;
pub(crate) mod checkpoint_notes;
pub mod chunk_cache;
mod earlier_keys;
mod encoder;
pub(crate) mod ended_commands;
pub(crate) mod fetch_waits;
pub(crate) mod first_reads;
pub(crate) mod head;
mod heartbeat;
pub mod history;
pub(crate) mod journal;
pub(crate) mod kept_responses;
pub(crate) mod log_rows;
pub(crate) mod output;
pub(crate) mod records;
mod remains;
pub(crate) mod rows;
pub(crate) mod store_clock;
pub mod transfer;
pub(crate) mod unsealed;
pub(crate) mod used_keys;
