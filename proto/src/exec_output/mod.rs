//! Joins the answers that a reader gets for one command, when its request is sent again after a
//! failover, a restore or a broken connection. See `docs/design/64-repeated-output.md`.
//!
//! Each answer repeats output. The repeated part is dropped only if it equals the bytes that the
//! reader has. Otherwise the reader learns of the difference, and gets the new output.
//!
//! - [`OutputRelay`] is for hosts, which pass events on to a client.
//! - [`OutputReader`] is for clients, which cannot take back what they have shown.
//! - `stream` does the comparison for both.

mod reader;
mod relay;
mod stream;
#[cfg(test)]
mod tests;

pub use reader::{OutputReader, ReadEvent};
pub use relay::OutputRelay;
