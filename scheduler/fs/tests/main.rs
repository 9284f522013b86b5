//! Tests of file trees. All but `dump` need root.

mod capture_dirty;
mod common;
mod dump;
mod edits;
mod images;
mod overlay;
mod paths;
mod roundtrip;
