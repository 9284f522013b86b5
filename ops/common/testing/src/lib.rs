//! Tools for the tests of all crates: waiting for an event, and the record of CPU times.

pub mod cpu_times;
mod waiting;

pub use waiting::{has_happened_within, wait_until, wait_until_async};
