//! Sandboxes with a kernel of their own. The tests are in `cluster-tests/vm`.

use std::process::Command;

#[test]
fn microvms_survive_their_host() {
    let mut suite = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/vm/test"));
    suite.arg(tidepool_cluster_tests::program("tidepool-host").with_file_name(""));
    assert!(suite.status().unwrap().success());
}
