//! Tests of file trees. All but `dump` need root.

mod capture_dirty;
mod common;
mod dump;
mod edits;
mod ext4;
mod guest_tree;
mod images;
mod overlay;
mod page_files;
mod paths;
mod roundtrip;
