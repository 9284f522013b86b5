//! The messages of `wire/`, as compiled by the build script.

#![allow(unreachable_pub)]

pub(super) const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

pub(super) mod process {
    include!(concat!(env!("OUT_DIR"), "/process.rs"));
}

#[expect(clippy::large_enum_variant, reason = "generated code")]
pub(super) mod filesystem {
    include!(concat!(env!("OUT_DIR"), "/filesystem.rs"));
}
