//! Tests of the scheduler's pure parts.

mod background_work;
mod capture_policy;
mod cgroup_mounts;
mod chunking;
mod common;
mod diff;
mod engine;
mod expiry;
mod incident_book;
mod incident_model;
mod lost_time;
mod mountinfo;
mod pages;
mod rechunking;
mod start_health;
mod three_way_merge;
mod turn;
