//! The variables that tell a job the size of its sandbox. `spawn` calls this.

use std::fs::File;
use std::os::unix::fs::FileExt;
use tidepool_init::WITH_OWN_SIZE;

/// The host writes the count of CPUs into this file, and again at each restore and resize.
const SIZE_FILE: &str = "/.tidepool/device";
const CPUS_OFFSET: u64 = 8;

/// Returns the count of CPUs for Go, which would ask the kernel and get the host's.
pub(crate) fn describe_cpus(sandbox_variables: &[Vec<u8>]) -> Option<Vec<u8>> {
    (sandbox_variables.iter()).find(|own| *own == WITH_OWN_SIZE.as_bytes())?;
    let (file, mut word) = (File::open(SIZE_FILE).ok()?, [0; 8]);
    file.read_exact_at(&mut word, CPUS_OFFSET).ok()?;
    Some(format!("GOMAXPROCS={}", u64::from_ne_bytes(word)).into_bytes())
}
