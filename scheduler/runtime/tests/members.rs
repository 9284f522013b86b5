//! Several containers on one claim.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use crate::common::{self, Host, KEY, list_states, open_containers, output};
use tidepool_runtime::{Network, RuntimeConfig, SandboxName, SandboxSpec, State};

/// Set in the second process: the directory of the host whose claims it destroys.
const HOST_DIR: &str = "TIDEPOOL_TEST_HOST_DIR";
const CGROUP_PARENT: &str = "TIDEPOOL_TEST_CGROUP_PARENT";

#[tokio::test(flavor = "multi_thread")]
async fn members_of_a_claim_freeze_together_and_a_new_process_destroys_them() {
    if let Some(dir) = env::var_os(HOST_DIR) {
        return destroy_claims(Path::new(&dir)).await;
    }
    let host = Host::new().await;
    let (runtime, resources) = (&host.runtime, host.runtime.resources());
    let (claim, first) = host.sandbox("group").await;
    let member = resources.add_member(&claim, "db").expect("added");
    resources.add_member(&claim, "unborn").expect("added");
    let spec = SandboxSpec {
        network: Network::None,
        ..common::spec()
    };
    let created = runtime
        .create(&member, &spec, &host.layers(&member), &KEY)
        .await;
    created.expect("created");
    runtime.start(&member).await.expect("started");
    let second = runtime.connect(&member, &KEY).await.expect("connected");
    assert_eq!(
        resources.list_claims().expect("a list"),
        std::slice::from_ref(&claim)
    );
    assert_ne!(
        output(&first, "cat /proc/self/uid_map").await,
        output(&second, "cat /proc/self/uid_map").await
    );
    let count_paused = async || {
        let states = list_states(runtime).await.into_iter();
        states
            .filter(|(_, state)| matches!(state, State::Paused(_)))
            .count()
    };

    runtime.pause(&claim).await.expect("paused");
    assert_eq!(count_paused().await, 2);
    runtime.resume(&claim).await.expect("resumed");
    assert_eq!(count_paused().await, 0);
    assert_eq!(output(&second, "echo thawed").await, "thawed");
    runtime.pause(&claim).await.expect("paused");

    let held = [&claim, &member]
        .map(|name| list_held_paths(&host, name))
        .concat();
    assert!(held.iter().all(|path| path.exists()), "{held:?}");
    let destroyed = Command::new(env::current_exe().expect("this program"))
        .arg("members_of_a_claim_freeze_together")
        .env(HOST_DIR, host.dir.path())
        .env(CGROUP_PARENT, &host.cgroup_parent)
        .output();
    let destroyed = destroyed.expect("a second process");
    assert!(destroyed.status.success(), "{destroyed:?}");
    assert_eq!(host.leftovers(), Vec::<String>::new());
    assert!(!held.iter().any(|path| path.exists()), "{held:?}");
    // Another test may have the same id ranges by now, but not for this host's directory.
    let own_ids = format!(
        "grep -rlsF {} /run/tidepool-ids || true",
        host.dir.path().display()
    );
    assert_eq!(common::sh(&own_ids), "");
}

/// Lists a container's directories, its network namespace and its stage.
fn list_held_paths(host: &Host, name: &SandboxName) -> Vec<PathBuf> {
    let dir = |kind| host.dir.path().join("run").join(kind).join(name.as_str());
    let record = fs::read(dir("sandboxes").join("record.json")).expect("a record");
    let record: serde_json::Value = serde_json::from_slice(&record).expect("JSON");
    let named = |field: &str| record[field].as_str().expect("a path").into();
    vec![
        dir("sandboxes"),
        dir("runc"),
        named("netns"),
        named("stage"),
    ]
}

async fn destroy_claims(dir: &Path) {
    let config = RuntimeConfig {
        cgroup_parent: env::var(CGROUP_PARENT).expect("a cgroup"),
        ..RuntimeConfig::new(dir.join("run"), dir.join("state"))
    };
    let runtime = open_containers(config).await.expect("opened");
    for claim in runtime.resources().list_claims().expect("a list") {
        runtime.destroy(&claim).await.expect("destroyed");
    }
}
