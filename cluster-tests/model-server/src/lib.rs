//! `tidepool-model-server`: a model that follows a script, for tests with real agents.
//!
//! It speaks four model APIs, sleeps for a while before it answers, and breaks connections when it
//! is told to. [`script`] chooses the answers, [`api`] formats them, [`server`] sends them.

pub mod api;
pub mod script;
pub mod server;
