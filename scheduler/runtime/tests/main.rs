//! Tests with real containers. They need root, runc and CRIU.

mod call_filters;
mod checkpoint;
mod checkpoint_repairs;
mod common;
mod id_ranges;
mod jobs;
mod members;
mod network;
mod safety;
mod stored_machines;
mod stray_mounts;
