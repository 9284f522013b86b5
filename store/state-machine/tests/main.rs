//! Tests of commands and their effects on the state.

mod clocks;
mod commands;
mod common;
mod deadlines;
mod domains;
mod gc;
mod hosts;
mod mending;
mod model;
mod placement;
mod reservations;
mod retention;
mod splits;
