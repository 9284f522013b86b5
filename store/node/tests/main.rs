//! Tests of real store nodes. Only `disk` needs root.

mod cli;
mod cluster;
mod common;
mod crash;
mod damage;
mod disk;
mod domains;
mod gc;
mod hosts;
mod joining;
mod round_trip;
mod scrub;
mod security;
mod service;
