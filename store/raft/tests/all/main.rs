//! Tests of several nodes with in-memory disks and a controlled network.

mod bodies;
mod catching_up;
mod cluster;
mod full_disk;
mod groups;
mod membership_model;
mod replicas;
mod syncs;
mod votes;
