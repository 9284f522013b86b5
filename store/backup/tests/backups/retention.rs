//! Backups and restores beside retention.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tidepool_proto::Epoch;
use tidepool_proto::api::retention::{Keep, SetRule};
use tidepool_store_client::operator::retention::set_rule;

use crate::cluster::{Cluster, id_of, noise};
use crate::list_subjects;

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_that_is_removed_and_collected_during_its_copy_is_backed_up() {
    let (old, new) = tokio::join!(Cluster::start(), Cluster::start());
    let (old, dir) = (Arc::new(old), tempfile::tempdir().unwrap());
    let image = old.add_image("base").await;
    // The first pack is full before the last chunks are read.
    let leaves: Vec<_> = (0..80).map(|n| noise(&n.to_string(), 300_000)).collect();
    let copied = old.commit("busy", image, &leaves).await;
    let before = old.dump("busy").await;
    let (busy, has_run) = (old.clone(), AtomicBool::new(false));
    let progress = move |_: &str, bytes| {
        if bytes > 0 && !has_run.swap(true, Relaxed) {
            assert!(bytes < 64 * 300_000);
            let replace = async {
                busy.commit("busy", image, &[noise("next", 10)]).await;
                busy.remove_checkpoints("busy", &[copied]).await;
                busy.collect().await;
            };
            tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(replace));
        }
    };
    let backup = old.back_up_with(dir.path(), Arc::new(progress)).await;
    assert_eq!(backup.missing, []);
    new.restore(dir.path(), None, &[]).await.unwrap();
    assert_eq!(new.dump("busy").await, before);
    // The hold has ended with the backup.
    old.collect().await;
    assert!(old.host.status().await.unwrap().chunks < 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_keeps_the_note_of_a_stop_and_warns_of_an_automatic_rule() {
    let (old, new) = tokio::join!(Cluster::start(), Cluster::start());
    let dir = tempfile::tempdir().unwrap();
    let image = old.add_image("base").await;
    for name in ["stopped", "stopped", "long", "long", "long"] {
        old.commit(name, image, &[noise(name, 10)]).await;
    }
    old.host
        .mark_stopped(id_of("stopped"), Epoch(1))
        .await
        .unwrap();
    old.back_up(dir.path()).await;
    let rule = SetRule {
        sandbox: None,
        label: None,
        team: None,
        domain: None,
        keep: Some(Keep {
            last: 2,
            ..Keep::default()
        }),
        clear: false,
        auto: true,
        expire: Default::default(),
    };
    set_rule(&new.operator, &rule).await.unwrap();
    let warnings = new.restore(dir.path(), None, &[]).await.unwrap().warnings;
    assert_eq!(list_subjects(&warnings), ["sandbox long"]);
    assert!(warnings[0].reason.contains("1 of its 3"), "{warnings:?}");
    assert!(new.host.is_stopped(id_of("stopped")).await.unwrap());
    assert!(!new.host.is_stopped(id_of("long")).await.unwrap());
}
