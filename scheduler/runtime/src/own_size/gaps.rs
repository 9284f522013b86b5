//! Finds the root file systems whose programs do not ask the preloaded library for their CPUs.

use crate::root::device_number::is_library_preloaded;
use crate::root::new_files::{has_file_inside, read_inside};
use std::path::Path;

const MUSL_LOADER: &str = "lib/ld-musl-x86_64.so.1";
const GLIBC_LOADER_NAME: &[u8] = b"ld-linux";
/// A binary names its loader within so many bytes.
const HEADER_BYTES: usize = 4096;

/// Tells why the programs of a mounted root get the host's CPUs from `sched_getaffinity`.
pub(crate) fn find_gap(root: &Path) -> Option<&'static str> {
    if is_of_musl(root) {
        Some("its image uses musl; use an image with glibc, or `--isolation vm`")
    } else if is_library_preloaded(root) {
        None
    } else {
        Some("its /etc/ld.so.preload lacks Tidepool's library; use `--isolation vm`")
    }
}

/// An image with glibc may have musl too, for example to build static programs.
fn is_of_musl(root: &Path) -> bool {
    has_file_inside(root, MUSL_LOADER) && {
        let mut shell = read_inside(root, "bin/sh").unwrap_or_default();
        shell.truncate(HEADER_BYTES);
        !(shell.windows(GLIBC_LOADER_NAME.len())).any(|part| part == GLIBC_LOADER_NAME)
    }
}
