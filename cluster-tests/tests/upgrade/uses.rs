//! The last uses that a release has noted, from which each expiry counts.

use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{TestHost, wait_until};

use super::{LAST, run_line, upgrade_daemon};
use crate::limits::expiry::StoreReader;

#[test]
fn last_uses_of_the_last_release_keep_their_times() {
    let mut host = TestHost::of_release(&Release::find(LAST));
    let id = id_of(&host.create("parent"));
    run_line(&host, "sandbox stop parent");
    run_line(&host, "image tag small unused");
    run_line(
        &host,
        "retention set --auto --expire-stopped 1h --expire-images 1h",
    );
    let read = |store: &StoreReader| [store.read_rest_ms(&id), store.read_image_mark("unused")];
    let store = StoreReader::connect(&host);
    wait_until("both rest", || {
        let now_ms = store.read_now_ms();
        read(&store)
            .iter()
            .all(|ms| ms.is_some_and(|ms| ms < now_ms))
    });
    let stopped_ms = store.read_rest_ms(&id);
    run_line(&host, "fork parent child");
    let noted = read(&store);
    assert!(noted[0] > stopped_ms, "the fork is no use: {noted:?}");
    drop(store);

    upgrade_daemon(&mut host);
    assert_eq!(read(&StoreReader::connect(&host)), noted);
}
