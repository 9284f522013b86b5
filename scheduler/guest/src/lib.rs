//! The protocol between a host and `tidepool-guest`, the first process of a microVM. The program
//! itself is in `agent/`. See `docs/design/85-microvms.md`.
//!
//! The host connects over TCP, and sends one [`messages::Request`] at a time. A stored machine keeps
//! its agent, so later hosts must speak this protocol as it is: add, and change no name.

pub mod edits;
pub mod frames;
pub mod messages;

/// The agent's port on its link to the host.
pub const PORT: u16 = 7425;
/// Begins the line on the console with which the agent says why it ends the guest.
pub const LAST_WORDS: &str = "tidepool-guest: ";
/// The path of init in the initrd.
pub const INIT_PATH: &str = "/tidepool-init";
