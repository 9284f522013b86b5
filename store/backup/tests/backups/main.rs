//! Backups from one real store node to a directory, and restores into another.

mod cluster;
mod retention;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tidepool_proto::api::backup::{BackupProblem, RestoreBackup};
use tidepool_proto::history::{HistoryRow, encode_rows};
use tidepool_proto::wire::request::{ImportHistory, ImportSandbox};
use tidepool_proto::{DomainKey, ErrorKind, TreeId};
use tidepool_store_backup::key_file::NamedKey;
use tidepool_store_backup::{
    KeepRule, prune_backups, remove_backup, restore_backup, verify_backup,
};

use self::cluster::{Cluster, id_of, key, noise, open, open_with, silent};

const ONLY_NEWEST: KeepRule = KeepRule {
    last: 1,
    daily: 0,
    weekly: 0,
};

fn list_files(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path());
    let expand = |path: PathBuf| {
        if path.is_dir() {
            list_files(&path)
        } else {
            vec![path]
        }
    };
    entries.flat_map(expand).collect()
}

fn count_bytes(dir: &Path) -> u64 {
    let files = list_files(dir).into_iter();
    files.map(|file| file.metadata().unwrap().len()).sum()
}

fn list_subjects(problems: &[BackupProblem]) -> Vec<&str> {
    problems.iter().map(|problem| &*problem.subject).collect()
}

fn flip_middle_bit(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_store_gets_whole_histories_from_a_sealed_and_incremental_backup() {
    let (old, new) = tokio::join!(Cluster::start(), Cluster::start());
    let dir = tempfile::tempdir().unwrap();
    let images = [old.add_image("base").await, old.add_image("other").await];
    let mut checkpoints = Vec::new();
    for turn in 0..70 {
        let leaves = [noise(&format!("output {turn}"), 3000), noise("file", 3000)];
        checkpoints.push(old.commit("secret-name", images[0], &leaves).await);
    }
    let id = id_of("secret-name");
    old.remove_checkpoints("secret-name", &checkpoints[3..66])
        .await;
    old.operator
        .keep_checkpoint(id, checkpoints[1], true)
        .await
        .unwrap();
    // One label, a=b.
    let labels = b"\x01\x01\x01a\x01b".to_vec();
    old.operator.label_sandbox(id, labels).await.unwrap();
    old.commit("second", images[1], &[noise("second", 500_000)])
        .await;
    old.host
        .create_sandbox(id_of("new"), "unfinished", vec![1])
        .await
        .unwrap();

    let first = old.back_up(dir.path()).await;
    assert_eq!(
        (first.sandboxes, first.images, &*first.missing),
        (2, 2, &[][..])
    );
    let before = count_bytes(dir.path());
    // Without its snapshot, it looks like a backup that was cut short.
    std::fs::remove_file(dir.path().join("snapshots/0000000001")).unwrap();
    assert_eq!(old.back_up(dir.path()).await.added_bytes, 0);
    assert_eq!(old.back_up(dir.path()).await.added_bytes, 0);
    assert!((count_bytes(dir.path()) - before) * 100 < before);
    old.commit("secret-name", images[0], &[noise("last", 3000)])
        .await;
    let third = old.back_up(dir.path()).await;
    assert!((3000..12_000).contains(&third.added_bytes), "{third:?}");
    for file in list_files(dir.path()) {
        let bytes = std::fs::read(&file).unwrap();
        for secret in [b"secret-name".to_vec(), noise("file", 16)] {
            assert!(
                !bytes.windows(secret.len()).any(|w| w == secret),
                "{file:?}"
            );
        }
    }

    let unknown = new.restore(dir.path(), None, &["second", "absent"]).await;
    assert_eq!(unknown.unwrap_err().kind, ErrorKind::NotFound);
    new.restore(dir.path(), None, &["second"]).await.unwrap();
    assert_eq!(new.list_names().await, [["second"], ["other"]]);
    let rest = new.restore(dir.path(), None, &[]).await.unwrap();
    assert_eq!(
        (rest.existing, rest.failed),
        (vec!["second".into()], vec![])
    );
    assert_eq!(rest.images, ["base"]);
    new.collect().await;
    for name in ["secret-name", "second"] {
        assert_eq!(new.dump(name).await, old.dump(name).await);
    }
    new.commit("secret-name", images[0], &[noise("more", 10)])
        .await;

    // The new cluster builds on the packs of the old one. Now the newest backup is ambiguous.
    assert!(new.back_up(dir.path()).await.added_bytes < 12_000);
    let ambiguous = new.restore(dir.path(), None, &[]).await.unwrap_err();
    assert!(ambiguous.to_string().contains("several clusters"));
    let repository = open(dir.path()).await;
    let pruned = prune_backups(&repository, None, &new.id, ONLY_NEWEST).await;
    assert_eq!(pruned.unwrap().kept, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn images_of_hosts_are_saved_and_not_listed() {
    let (old, new) = tokio::join!(Cluster::start(), Cluster::start());
    let dir = tempfile::tempdir().unwrap();
    let base = old.add_image("@default/base").await;
    for hidden in [".layer-1", "@default/.layer-2", "@default/.init-1"] {
        old.add_image(hidden).await;
    }
    old.commit("a", base, &[noise("a", 10)]).await;
    assert_eq!(old.back_up(dir.path()).await.images, 1);
    let shown = tidepool_store_backup::show_backup(&open(dir.path()).await, None).await;
    assert_eq!(shown.unwrap().images, ["base"]);

    let one = new.restore(dir.path(), None, &["a"]).await.unwrap();
    assert_eq!(one.images, ["base"]);
    let [_, images] = new.list_names().await;
    assert_eq!(images, ["@default/.init-1", "@default/base"]);
    new.restore(dir.path(), None, &[]).await.unwrap();
    assert_eq!(new.list_names().await, old.list_names().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_frees_the_space_of_removed_sandboxes_also_in_shared_packs() {
    let (cluster, dir) = (Cluster::start().await, tempfile::tempdir().unwrap());
    let image = cluster.add_image("base").await;
    cluster
        .commit("large", image, &[noise("large", 900_000)])
        .await;
    cluster
        .commit("small", image, &[noise("small", 50_000)])
        .await;
    cluster.back_up(dir.path()).await;
    cluster.remove_sandbox("large").await;
    cluster.back_up(dir.path()).await;
    assert_eq!(cluster.back_up(dir.path()).await.added_bytes, 0);
    let foreign = dir.path().join("packs/notes.txt");
    std::fs::write(&foreign, "not a pack").unwrap();

    let (repository, before) = (open(dir.path()).await, count_bytes(dir.path()));
    let planned = prune_backups(&repository, None, &cluster.id, ONLY_NEWEST).await;
    assert_eq!(planned.unwrap().removed, [1, 2]);
    assert_eq!(count_bytes(dir.path()), before);
    let lock = repository.lock("a").await.unwrap();
    let pruned = prune_backups(&repository, Some(&lock), &cluster.id, ONLY_NEWEST).await;
    assert!(pruned.unwrap().freed_bytes > 900_000);
    assert!(count_bytes(dir.path()) < 70_000 && foreign.exists());

    // The same cluster takes a removed sandbox back, with the state of the backup.
    let saved = cluster.dump("small").await;
    cluster.commit("small", image, &[noise("later", 100)]).await;
    cluster.remove_sandbox("small").await;
    assert_eq!(
        cluster.restore(dir.path(), None, &[]).await.unwrap().failed,
        []
    );
    cluster.collect().await;
    assert_eq!(cluster.dump("small").await, saved);
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_of_a_backup_is_named_spares_other_sandboxes_and_heals() {
    let (old, new) = tokio::join!(Cluster::start(), Cluster::start());
    let dir = tempfile::tempdir().unwrap();
    let image = old.add_image("base").await;
    old.commit("hit", image, &[noise("hit", 200_000)]).await;
    old.commit("spared", image, &[noise("spared", 1000)]).await;
    old.back_up(dir.path()).await;
    let repository = open(dir.path()).await;
    let verify = async || verify_backup(&repository, None, silent()).await.unwrap();
    flip_middle_bit(&list_files(&dir.path().join("packs"))[0]);
    assert_eq!(list_subjects(&verify().await.damaged), ["sandbox hit"]);
    let restored = new.restore(dir.path(), None, &[]).await.unwrap();
    assert_eq!(list_subjects(&restored.failed), ["sandbox hit"]);
    assert_eq!(new.list_names().await, [["spared"], ["base"]]);

    let truncate = |path: &Path| std::fs::write(path, "short").unwrap();
    let delete = |path: &Path| std::fs::remove_file(path).unwrap();
    let faults: [(_, fn(&Path)); 4] = [
        ("packs", truncate),
        ("packs", delete),
        ("indexes", flip_middle_bit),
        ("indexes", delete),
    ];
    for (folder, fault) in faults {
        old.back_up(dir.path()).await;
        let healed = verify().await;
        assert!(healed.damaged.is_empty() && healed.damaged_packs.is_empty());
        list_files(&dir.path().join(folder))
            .iter()
            .for_each(|file| fault(file));
        assert!(!verify().await.damaged.is_empty(), "{folder}");
        // A backup notices these faults without the marks of a verification.
        std::fs::remove_dir_all(dir.path().join("damaged")).unwrap();
    }
    let last = old.back_up(dir.path()).await.number;
    assert_eq!(new.restore(dir.path(), None, &[]).await.unwrap().failed, []);
    assert_eq!(new.dump("hit").await, old.dump("hit").await);

    // An unreadable backup is never skipped in silence, and stops all pruning.
    flip_middle_bit(&dir.path().join(format!("snapshots/{last:010}")));
    let refused = new.restore(dir.path(), None, &[]).await;
    assert_eq!(refused.unwrap_err().kind, ErrorKind::Corruption);
    let lock = repository.lock("a").await.unwrap();
    let refused = prune_backups(&repository, Some(&lock), &old.id, ONLY_NEWEST).await;
    assert_eq!(refused.unwrap_err().kind, ErrorKind::Corruption);
    remove_backup(&repository, &lock, last).await.unwrap();
    assert!(
        repository
            .list_backups()
            .await
            .unwrap()
            .unreadable
            .is_empty()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_names_a_sandbox_whose_chunks_the_store_lacks() {
    let (cluster, dir) = (Cluster::start().await, tempfile::tempdir().unwrap());
    let image = cluster.add_image("base").await;
    cluster
        .commit("broken", TreeId([9; 32]), &[noise("a", 100)])
        .await;
    cluster.commit("whole", image, &[noise("a", 100)]).await;
    let backup = cluster.back_up(dir.path()).await;
    assert_eq!(list_subjects(&backup.missing), ["sandbox broken"]);
    let new = Cluster::start().await;
    let restored = new.restore(dir.path(), None, &[]).await.unwrap();
    assert_eq!(restored.failed, backup.missing);
    assert_eq!(new.dump("whole").await, cluster.dump("whole").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_replaces_an_unfinished_import_and_outlasts_a_collection() {
    let (old, new) = tokio::join!(Cluster::start(), Cluster::start());
    let (new, dir) = (Arc::new(new), tempfile::tempdir().unwrap());
    let image = old.add_image("base").await;
    for name in ["taken", "web"] {
        old.commit(name, image, &[noise(name, 1000)]).await;
    }
    old.back_up(dir.path()).await;
    old.commit("web", image, &[noise("later", 1000)]).await;
    let later = old.dump("web").await.turns.pop().unwrap();
    new.host
        .create_sandbox(id_of("x"), "taken", vec![1])
        .await
        .unwrap();
    let id = Bytes::copy_from_slice(&id_of("web").0);
    let begin = ImportSandbox {
        id: id.clone(),
        name: "web".into(),
        epoch: 2,
        token: vec![1; 16].into(),
        ..ImportSandbox::default()
    };
    let mut stale = ImportHistory {
        sandbox: id,
        epoch: new.host.import_sandbox(begin).await.unwrap().0,
        rows: encode_rows(&[HistoryRow::Turn(later)]).into(),
        round: 1,
        ..ImportHistory::default()
    };
    new.host.import_history(stale.clone()).await.unwrap();
    (stale.rows, stale.turns, stale.last_turn) = (encode_rows(&[]).into(), 2, 2);
    let headless = new.host.import_history(stale.clone()).await.unwrap_err();
    assert_eq!(headless.kind(), ErrorKind::Invalid);

    // The collection deletes the first chunks of the restore, before a record names them.
    let (collector, has_run) = (new.clone(), AtomicBool::new(false));
    let mut destination = new.as_destination();
    destination.progress = Arc::new(move |_, bytes| {
        if bytes > 0 && !has_run.swap(true, Ordering::Relaxed) {
            let runtime = tokio::runtime::Handle::current();
            tokio::task::block_in_place(|| runtime.block_on(collector.collect()));
        }
    });
    let (repository, request) = (open(dir.path()).await, RestoreBackup::default());
    let restored = restore_backup(&repository, &request, &destination).await;
    assert_eq!(list_subjects(&restored.unwrap().failed), ["sandbox taken"]);
    new.collect().await;
    assert_eq!(
        new.dump("web").await.turns,
        old.dump("web").await.turns[..1]
    );
    let fenced = new.host.import_history(stale).await.unwrap_err();
    assert_eq!(fenced.kind(), ErrorKind::Fenced);
}

#[tokio::test]
async fn lock_excludes_other_hosts_until_it_is_released_or_stale() {
    let dir = tempfile::tempdir().unwrap();
    let repository = open(dir.path()).await;
    let held = repository.lock("a").await.unwrap();
    let refused = repository.lock("b").await.err().unwrap();
    assert_eq!(refused.kind, ErrorKind::Conflict);
    held.release().await;
    let _dead = repository.lock("b").await.unwrap();
    let file = std::fs::File::open(dir.path().join("locks/b")).unwrap();
    let long_ago = std::time::SystemTime::now() - std::time::Duration::from_secs(3600);
    file.set_modified(long_ago).unwrap();
    repository.lock("a").await.unwrap().release().await;
}

/// `tests/golden` has a backup and its key. Every later release must restore them.
#[tokio::test(flavor = "multi_thread")]
async fn golden_backup_restores_with_its_exported_key_and_no_other() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let (dir, passphrase) = (golden.join("backup-1"), "a golden passphrase");
    let file = std::fs::read(golden.join("key-1.json")).unwrap();
    assert_eq!(NamedKey::import(&file, passphrase).unwrap(), key());
    let wrong = NamedKey::import(&file, "another passphrase").unwrap_err();
    assert_eq!(wrong.kind, ErrorKind::Denied);
    assert!(key().export("short").is_err());
    let other = NamedKey {
        key: DomainKey::new([8; 32]),
        ..key()
    };
    let refused = open_with(&dir, other).await.err().unwrap();
    assert!(refused.to_string().contains("import-key"), "{refused}");

    let cluster = Cluster::start().await;
    assert_eq!(cluster.restore(&dir, None, &[]).await.unwrap().failed, []);
    assert_eq!(cluster.list_names().await, [["web"], ["base"]]);
    let web = cluster.dump("web").await;
    assert_eq!((web.turns.len(), web.checkpoints.len()), (3, 2));
}
