//! Computes the ext4 of a sandbox's disk from a tree. The host calls this for every new disk: see
//! `docs/design/37-computed-disks.md`.
//!
//! [`load_tree`] reads all nodes and numbers the inodes. A [`Placement`] encodes the metadata,
//! and gives each file's content a place without reading it. The contents then go into a plain
//! file, or bit by bit into a [`BaseFile`].

mod attributes;
mod base_file;
mod blocks;
mod contents;
mod directories;
mod groups;
mod inodes;
mod kept_dirs;
mod layout;
mod loader;
mod nodes;

pub use base_file::{BaseFile, ChunkPlace, PIECE_BYTES};
pub(crate) use contents::ContentMap;
pub use groups::Geometry;
pub use inodes::InodeStamps;
pub use layout::{Layout, Placement};
pub use loader::{LoadedTree, load_tree};
