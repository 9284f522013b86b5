//! Runs of the fuzzers. They need root.

mod common;
mod finds;
mod recover;
