//! Tests of stored formats and wire messages. `bounded.rs` has its own allocator and binary.

mod addresses;
mod common;
mod formats;
mod golden;
mod messages;
