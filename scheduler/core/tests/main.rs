//! Tests of the scheduler's pure parts.

mod capture_policy;
mod chunking;
mod common;
mod diff;
mod engine;
mod expiry;
mod mountinfo;
mod pages;
mod rechunking;
mod three_way_merge;
mod turn;
