//! Joins the answers that a reader gets for one command, when its request is sent again after a
//! failover, a restore or a broken connection. See `docs/design/64-repeated-output.md`.
//!
//! Each answer repeats output. The repeated part is dropped only if it equals the bytes that the
//! reader has. Otherwise the reader learns of the difference, and gets the new output.
//!
//! - [`OutputRelay`] is for hosts, which pass events on to a client.
//! - [`OutputReader`] is for clients, which cannot take back what they have shown.
//! - [`OutputOrder`] keeps the order in which the two streams came.
//! - `stream` does the comparison for both.

mod order;
mod reader;
mod relay;
mod stream;
#[cfg(test)]
mod tests;

pub use order::OutputOrder;
pub use reader::{OutputReader, ReadEvent};
pub use relay::OutputRelay;

use crate::api::Incident;
use crate::mask::Disturbance;

/// Only the reader of all answers knows that a command had begun before its host was lost.
fn describe_second_run(has_run_again: bool, has_changed: bool) -> Option<Incident> {
    let difference = has_changed.then_some("its output differs");
    let second_run = Disturbance::SecondRun {
        command: "the command",
        difference,
    };
    (has_run_again || has_changed).then(|| second_run.judge())
}
