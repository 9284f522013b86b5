//! Tests of file trees. All but `dump` need root.

mod capture_dirty;
mod common;
mod dump;
mod edits;
mod ext4;
mod images;
mod overlay;
mod paths;
mod roundtrip;
