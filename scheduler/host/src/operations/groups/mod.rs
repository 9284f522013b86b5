//! The operations that only groups have. The back end runs their containers; these files run the
//! programs in them.
//!
//! [`plan`] completes the request for a new group, [`start_order`] brings its services up, and
//! [`requests`] lists, stops and starts them later. [`program`] speaks to the init of one service,
//! and [`volumes`] finds the first files of the group's own volumes.

pub(crate) mod plan;
mod program;
pub(crate) mod requests;
pub(super) mod start_order;
pub(super) mod volumes;
