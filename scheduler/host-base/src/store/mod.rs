//! The daemon's side of the store: chunks, turns, checkpoints, output and model answers.

mod batch_sender;
pub mod checkpoint_notes;
pub mod chunk_cache;
mod earlier_keys;
mod encoder;
pub mod ended_commands;
pub mod fetch_waits;
pub(crate) mod first_reads;
pub mod head;
mod heartbeat;
pub mod history;
pub(crate) mod journal;
pub mod kept_responses;
pub(crate) mod log_rows;
pub mod output;
pub mod records;
mod remains;
pub mod rows;
pub(crate) mod store_clock;
pub mod transfer;
pub mod unsealed;
pub(crate) mod used_keys;
