//! Operators' requests through hosts, and the rights of each certificate there.

use std::path::Path;

use tidepool_cluster_tests::api::{Api, calls};
use tidepool_cluster_tests::{CommandOutput, TestHost, program, run_command};
use tidepool_host_client::{Certificate, HostClient};
use tidepool_proto::api::backup::RemoveBackup;
use tidepool_proto::api::retention::{KeepCheckpoint, SetLabels, SetRule};
use tidepool_proto::api::store::{InviteNodes, RunGc, SetNodeState, StartScrub, WantedNodeState};
use tidepool_proto::api::{CreateSandbox, ExecRequest, InviteHosts};
use tidepool_proto::{ErrorKind, NodeId};

use super::document::read_committed;
use super::{ADDR, issue, with_listening_host};

/// Runs `tidepool LINE` through the socket, without a certificate.
pub(crate) fn run(host: &TestHost, line: &str) -> CommandOutput {
    let mut command = host.command(line.split(' '));
    command.env_remove("TIDEPOOL_STORE");
    command.env_remove("TIDEPOOL_IDENTITY");
    command.output().unwrap().into()
}

/// Runs `tidepool LINE` over TLS. With two hosts in its list, it may repeat requests.
pub(crate) fn run_as(host: &TestHost, certificate: &Path, line: &str) -> CommandOutput {
    let mut command = host.command(line.split(' '));
    command.env_remove("TIDEPOOL_STORE");
    command.env("TIDEPOOL_HOSTS", format!("{ADDR},{ADDR}"));
    command.env("TIDEPOOL_IDENTITY", certificate);
    command.output().unwrap().into()
}

fn connect_as(certificate: &Path) -> Api {
    let certificate = Certificate::InDirectory(certificate.to_owned());
    Api::of(HostClient::new(vec![ADDR.parse().unwrap()], certificate)).unwrap()
}

#[test]
fn lone_host_applies_retention_collects_and_scrubs_through_its_socket() {
    let host = TestHost::new();
    let api = host.api();
    assert_eq!(api.ask(calls::read_openapi()).unwrap(), read_committed());
    let request = CreateSandbox {
        name: "web".into(),
        image: "small".into(),
        ..CreateSandbox::default()
    };
    api.ask(calls::create_sandbox(&request)).unwrap();
    let fill = ExecRequest {
        argv: ["sh", "-c", "head -c 300000 /dev/urandom > /data"]
            .map(String::from)
            .into(),
        ..ExecRequest::default()
    };
    let written = [(); 3].map(|()| api.exec("web", &fill).unwrap().turn.checkpoint);

    assert_eq!(
        run(&host, "retention show").json()["rules"],
        serde_json::json!([])
    );
    run(&host, "retention label web tier=test").json();
    run(&host, "retention set --label tier=test --keep-last 1").json();
    run(&host, &format!("retention keep web {}", written[0].short())).json();
    let file = tempfile::NamedTempFile::new().unwrap();
    let file = file.path().display();
    let plan = run(&host, &format!("retention plan --out {file}")).json();
    let applied = run(&host, &format!("retention apply {file}")).json();
    assert_eq!(applied["removed"], plan["removes"]);
    let left = api.ask(calls::list_checkpoints("web")).unwrap();
    let left: Vec<_> = left.iter().map(|checkpoint| checkpoint.id).collect();
    assert_eq!(left, [written[0], written[2]]);
    let again = run(&host, &format!("retention apply {file}"));
    assert!(again.stderr.contains("make a new plan"), "{again:?}");

    // One file of 300 kB is garbage. The Bloom filter of a collection may spare some chunks.
    let collected = run(&host, "gc run --grace 1s").json();
    assert!(
        collected["garbage_bytes"].as_u64() >= Some(100_000),
        "{collected}"
    );
    assert_eq!(run(&host, "gc status").json(), collected);
    let scrubs = run(&host, "scrub start --wait --pace 1GiB").json();
    assert!(
        scrubs[0]["bodies"].as_u64() > Some(0) && scrubs[0]["damaged"] == 0,
        "{scrubs}"
    );
    assert_eq!(run(&host, "node list").json()[0]["state"], "active");
}

#[test]
fn only_operators_manage_the_store_and_a_refused_certificate_is_named_once() {
    with_listening_host(|host, scratch| {
        let operator = issue(host, "operator", scratch);
        for line in [
            "image list",
            "host list",
            "host invite",
            "retention show",
            "node list",
        ] {
            run_as(host, &operator, line).json();
        }
        for role in ["user", "host"] {
            let tenant = connect_as(&issue(host, role, scratch));
            check_tenant(&tenant, role, &host.api());
        }
        check_refused_certificates(host, scratch);
        check_host_without_node(host, scratch, &operator);
    });
}

/// A tenant uses the host, and is refused every request that the document gives to operators.
fn check_tenant(tenant: &Api, role: &str, root: &Api) {
    assert_eq!(tenant.ask(calls::list_images()).unwrap()[0].name, "small");
    let (node, sandbox, minutes, uses) = (NodeId(1), || "web".to_owned(), 1, 1);
    let drain = SetNodeState {
        state: WantedNodeState::Draining,
        dead: false,
    };
    let rule: SetRule = serde_json::from_str(r#"{"keep": {"last": 1}}"#).unwrap();
    let labels = SetLabels {
        sandbox: sandbox(),
        labels: Default::default(),
    };
    let keep = KeepCheckpoint {
        sandbox: sandbox(),
        checkpoint: "0".into(),
        kept: true,
    };
    let plan = root.ask(calls::plan_retention()).unwrap();
    let refusals = [
        tenant.expect_failure(calls::show_store()),
        tenant.expect_failure(calls::show_space()),
        tenant.expect_failure(calls::list_nodes()),
        tenant.expect_failure(calls::list_certificates()),
        tenant.expect_failure(calls::revoke_certificate(&Default::default())),
        tenant.expect_failure(calls::invite_nodes(&InviteNodes { minutes, uses })),
        tenant.expect_failure(calls::change_node(node, &drain)),
        tenant.expect_failure(calls::show_scrub(node)),
        tenant.expect_failure(calls::start_scrub(node, &StartScrub::default())),
        tenant.expect_failure(calls::show_gc()),
        tenant.expect_failure(calls::run_gc(&RunGc::default())),
        tenant.expect_failure(calls::list_rules()),
        tenant.expect_failure(calls::set_rule(&rule)),
        tenant.expect_failure(calls::set_labels(&labels)),
        tenant.expect_failure(calls::keep_checkpoint(&keep)),
        tenant.expect_failure(calls::list_backups(&Default::default())),
        tenant.expect_failure(calls::create_backup(&Default::default())),
        tenant.expect_failure(calls::show_backup(&Default::default())),
        tenant.expect_failure(calls::verify_backup(&Default::default())),
        tenant.expect_failure(calls::restore_backup(&Default::default())),
        tenant.expect_failure(calls::prune_backups(&Default::default())),
        tenant.expect_failure(calls::remove_backup(&RemoveBackup {
            location: None,
            backup: 1,
        })),
        tenant.expect_failure(calls::preview_rule(&rule)),
        tenant.expect_failure(calls::plan_retention()),
        tenant.expect_failure(calls::apply_plan(&plan)),
    ];
    let document = read_committed();
    let paths = document["paths"].as_object().unwrap().values();
    let for_operators = paths
        .flat_map(|path| path.as_object().unwrap().values())
        .filter(|operation| {
            matches!(
                operation["tags"][0].as_str(),
                Some("store" | "retention" | "backups")
            )
        });
    assert_eq!(
        refusals.len(),
        for_operators.count(),
        "a request is missing above"
    );
    let invite = calls::invite_hosts(&InviteHosts {
        minutes,
        uses,
        spot: false,
    });
    if role == "host" {
        assert_eq!(tenant.expect_failure(invite).kind(), ErrorKind::Denied);
    } else {
        // As in b337477.
        assert!(!tenant.ask(invite).unwrap().token.is_empty());
    }
    for refusal in refusals {
        assert_eq!(refusal.kind(), ErrorKind::Denied, "{refusal}");
    }
}

fn check_refused_certificates(host: &TestHost, scratch: &Path) {
    let in_scratch = |name: &str| scratch.join(name).display().to_string();
    let issue_user = |data: &str, domain: &str, name: &str| {
        let options = [
            "--data",
            data,
            "--domain",
            domain,
            "--out",
            &in_scratch(name),
        ];
        let arguments = [&["issue-client", "--role", "user"], &options[..]].concat();
        run_command(program("tidepool-store"), &arguments);
    };
    issue_user(
        &host.state().join("store").display().to_string(),
        "b",
        "neighbour",
    );
    let other_store = in_scratch("other-store");
    run_command(program("tidepool-store"), &["init", "--data", &other_store]);
    issue_user(&other_store, "default", "stranger");
    // This one trusts the host, so that it is the host that refuses.
    issue_user(&other_store, "default", "mixed");
    std::fs::copy(scratch.join("user/ca.pem"), scratch.join("mixed/ca.pem")).unwrap();
    for (name, reason) in [
        (
            "neighbour",
            "refused the certificate: it is for the domain b",
        ),
        ("stranger", "ca.pem does not vouch for"),
        ("mixed", "refused the certificate ("),
    ] {
        for line in ["exec web -- true", "sandbox create web small", "image list"] {
            let refused = run_as(host, &scratch.join(name), line);
            assert_eq!(refused.stderr.matches(reason).count(), 1, "{refused:?}");
            assert!(
                !refused.stderr.contains("asking another host"),
                "{refused:?}"
            );
            assert!(refused.stdout.contains(r#""kind":"denied""#), "{refused:?}");
        }
    }
}

/// Root on a host without a store node is a tenant of the store, unless it has the certificate.
fn check_host_without_node(first: &TestHost, scratch: &Path, operator: &Path) {
    let mut host = TestHost::prepare();
    std::fs::create_dir(host.state()).unwrap();
    let [from, to] = [first, &host].map(|host| host.state().join("domain.key"));
    std::fs::copy(from, to).unwrap();
    host.add_option("--store", ADDR);
    host.add_option("--store-identity", scratch.join("host"));
    host.start();
    let refused = run(&host, "retention set --keep-last 3");
    assert!(refused.stderr.contains("has no store node"), "{refused:?}");
    assert_eq!(first.api().ask(calls::list_rules()).unwrap().rules, []);
    assert_eq!(run(&host, "node list").json()[0]["reachable"], true);

    let identity = operator.display();
    run(
        &host,
        &format!("retention set --keep-last 3 --identity {identity}"),
    )
    .json();
    let rules = first.api().ask(calls::list_rules()).unwrap().rules;
    assert_eq!(rules[0].keep.last, 3);
}
