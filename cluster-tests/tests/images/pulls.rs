//! Pulls from a registry that fails on request: layers, tags, platforms, logins and mirrors.

use std::path::Path;
use std::process::Stdio;

use serde_json::{Value, json};
use tidepool_cluster_tests::output::{EXIT_INVALID, EXIT_NOT_FOUND, stdout_of};
use tidepool_cluster_tests::registry::{
    Fault, LOGIN, Registry, build_base, build_layer, compute_digest, run_script,
};
use tidepool_cluster_tests::{
    CommandOutput, StoreProcess, TestHost, issue_certificate, wait_until,
};

const PRINT_VERSION: &str = "read -r version </version; echo $version";

/// Prepares a host that may contact only these registries.
pub(super) fn prepare_host(registries: &[&str]) -> TestHost {
    let mut host = TestHost::prepare();
    host.add_option("--registries", registries.join(","));
    host
}

/// Runs the command line with the accounts and helpers in `logins`.
pub(super) fn run_with_logins(host: &TestHost, logins: &Path, line: &str) -> CommandOutput {
    let mut command = host.command(line.split(' '));
    let path = format!("{}:/usr/bin:/bin", logins.display());
    command.env("DOCKER_CONFIG", logins).env("PATH", path);
    command.output().unwrap().into()
}

pub(super) fn run(host: &TestHost, line: &str) -> CommandOutput {
    run_with_logins(host, Path::new("/nonexistent"), line)
}

#[track_caller]
pub(super) fn expect_failure(output: CommandOutput, code: i32, text: &str) {
    assert!(
        output.code == code && output.stderr.contains(text),
        "{output:?}"
    );
}

#[test]
fn pulled_layers_are_fetched_once_and_sandboxes_outlive_their_tag() {
    let (registry, base) = (Registry::start(), build_base());
    let mut host = prepare_host(&[&registry.addr]);
    host.start();
    let [one, two] = [1, 2].map(|n| build_layer(&format!("echo {n} >version")));
    let first = registry.put_image("team/app:1", &[&base, &one], json!({}));
    let name = format!("{}/team/app:1", registry.addr);

    let creations = ["a", "b", "c"].map(|sandbox| {
        let mut command = host.command(["sandbox", "create", sandbox, &name]);
        command.stdout(Stdio::piped()).spawn().unwrap()
    });
    for creation in creations {
        assert_eq!(CommandOutput::wait_for(creation).json()["image"], name);
    }
    let again = run(&host, &format!("image pull {name}")).json();
    assert_eq!(
        (&again["digest"], &again["sent_bytes"]),
        (&first["digest"], &json!(0))
    );
    let asked = registry.list_requests("manifests/1").into_iter();
    assert_eq!(Vec::from_iter(asked.map(|r| r.method)), ["GET", "HEAD"]);

    registry.put_image("team/app:1", &[&base, &two], json!({}));
    let moved = run(&host, &format!("image pull {name}")).json();
    assert_eq!(moved["fetched_bytes"], two.len());
    let pinned = format!(
        "{}/team/app@{}",
        registry.addr,
        first["digest"].as_str().unwrap()
    );
    assert_eq!(
        run(&host, &format!("image pull {pinned}")).json()["tree"],
        again["tree"]
    );
    assert_eq!(registry.list_requests(&compute_digest(&base)).len(), 1);
    run(&host, &format!("sandbox create new {name}")).json();
    assert_eq!(stdout_of(&host.exec("new", PRINT_VERSION)), "2\n");

    // The layers go with their last image, and the checkpoints alone keep the files.
    assert_eq!(run(&host, "image list").json().as_array().unwrap().len(), 2);
    run(&host, &format!("image rm {name} {pinned}")).json();
    assert_eq!(run(&host, "image list").json(), json!([]));
    for _ in 0..2 {
        assert_eq!(run(&host, "gc run").json()["missing"], 0);
    }
    for sandbox in ["a", "b", "c", "new"] {
        run(&host, &format!("sandbox rm {sandbox}")).json();
    }
    host.stop();
    // A host without the shortcut `shared-contents` has no contents.
    run_script(&host.state(), "rm -r fs/images/* && rm -rf fs/contents/*");
    host.start();
    run(&host, "restore a").json();
    assert_eq!(stdout_of(&host.exec("a", PRINT_VERSION)), "1\n");
    let anew = run(&host, &format!("image pull {name}")).json();
    assert_eq!(anew["fetched_bytes"], base.len() + two.len());
}

#[test]
fn build_on_another_host_pulls_only_the_layers_that_the_cluster_lacks() {
    let (registry, base) = (Registry::start(), build_base());
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    let (data, identity) = (dir.path().join("data"), dir.path().join("identity"));
    let store = StoreProcess::start(&data, "127.0.0.1:0");
    let mut first = prepare_host(&[&registry.addr]);
    first.add_option("--store", &store.addr);
    first.add_option(
        "--store-identity",
        issue_certificate(&data, "host", &identity),
    );
    first.start();
    let second = first.start_second();
    for n in [1, 2] {
        let top = build_layer(&format!("echo {n} >version"));
        registry.put_image(&format!("app:{n}"), &[&base, &top], json!({}));
    }
    let name = format!("{}/app", registry.addr);
    run(&first, &format!("image pull {name}:1")).json();

    let context = tempfile::tempdir().unwrap();
    let dockerfile = format!("FROM {name}:2\nRUN read -r v </version; echo built-$v >/version\n");
    std::fs::write(context.path().join("Dockerfile"), dockerfile).unwrap();
    let context = context.path().display();
    run(&second, &format!("image build built {context}")).json();
    assert_eq!(registry.list_requests(&compute_digest(&base)).len(), 1);
    run(&first, "sandbox create a built").json();
    assert_eq!(stdout_of(&first.exec("a", PRINT_VERSION)), "built-2\n");
}

#[test]
fn pull_resumes_waits_out_limits_and_refuses_wrong_bytes() {
    let registry = Registry::start();
    let mut host = prepare_host(&[&registry.addr]);
    host.start();
    let layer = build_layer("head -c 1M /dev/urandom >noise");
    let (digest, addr) = (compute_digest(&layer), &registry.addr);
    let mut entry = registry.put_image("app:1", &[&layer], json!({}));
    let pull = format!("image pull {addr}/app:1");

    registry.state().faults = vec![(digest.clone(), Fault::Flip)];
    expect_failure(run(&host, &pull), 1, "does not match its digest");
    registry.state().faults = vec![
        ("manifests/1".into(), Fault::Status(429)),
        (digest.clone(), Fault::Cut(600_000)),
        (digest.clone(), Fault::Status(503)),
        (digest.clone(), Fault::Cut(100_000)),
        (digest.clone(), Fault::Status(403)),
    ];
    expect_failure(run(&host, &pull), 1, "access is denied");
    host.kill();
    host.start();
    assert_eq!(run(&host, &pull).json()["bytes"], 1 << 20);
    let last = registry.list_requests(&digest).pop().unwrap();
    assert_eq!(
        last.headers["range"],
        format!("bytes={}-", layer.len() - 100_000)
    );
    assert_eq!(run_script(&host.state(), "ls downloads"), "");

    entry["platform"] = json!({"os": "linux", "architecture": "s390x"});
    registry.put_manifest("app:many", &json!({"manifests": [entry]}));
    let pull = format!("image pull {addr}/app:many");
    expect_failure(run(&host, &pull), EXIT_INVALID, "only for linux/s390x");
    let foreign = run(&host, &format!("{pull} --platform linux/s390x")).json();
    assert_eq!(foreign["platform"], "linux/s390x");

    // An image that cannot be pulled is not found, whatever the cause.
    for (image, cause) in [
        (format!("{addr}/absent:1"), "not found"),
        ("python:3.12-slim".into(), "does not allow"),
        ("Bad/Name".into(), "invalid image name"),
        ("mistyped".into(), "`tidepool image list`"),
    ] {
        let refused = run(&host, &format!("sandbox create a {image}"));
        expect_failure(refused, EXIT_NOT_FOUND, cause);
    }
}

#[test]
fn logins_reach_the_registry_alone_and_mirrors_and_proxies_are_used() {
    let [registry, mirror, proxy] = [(); 3].map(|()| Registry::start());
    let (addr, base) = (&registry.addr, build_base());
    let mut host = prepare_host(&[addr, "images.test"]);
    host.add_option("--registry-mirror", format!("http://{}/copy", mirror.addr));
    host.add_option(
        "--registry-mirror",
        format!("{addr}=http://{}", mirror.addr),
    );
    host.add_option("--registry-insecure", "images.test");
    for name in ["HTTP_PROXY", "HTTPS_PROXY"] {
        host.env
            .push((name.into(), format!("http://{}", proxy.addr)));
    }
    host.env.push(("NO_PROXY".into(), "other.test".into()));
    host.start();
    registry.state().needs_login = true;
    for tag in ["file", "helper", "host"] {
        registry.put_image(&format!("app:{tag}"), &[&base], json!({}));
    }

    let dir = tempfile::tempdir().unwrap();
    let log_in = |config: Value| std::fs::write(dir.path().join("config.json"), config.to_string());
    let run_logged_in = |host: &TestHost, line: String| run_with_logins(host, dir.path(), &line);
    expect_failure(
        run(&host, &format!("image pull {addr}/app:file")),
        1,
        "credentials",
    );
    log_in(json!({"credHelpers": {addr: "test"}})).unwrap();
    let helper = r#"printf '#!/bin/sh\ncat >/dev/null; cat "$0.json"\n' >docker-credential-test
        chmod +x docker-credential-test
        echo '{"Username": "ann", "Secret": "secret"}' >docker-credential-test.json"#;
    run_script(dir.path(), helper);
    run_logged_in(&host, format!("sandbox create a {addr}/app:helper")).json();
    log_in(json!({"auths": {addr: {"auth": LOGIN}}})).unwrap();
    mirror.state().needs_login = true;
    run_logged_in(&host, format!("image pull {addr}/app:file")).json();
    let asked = mirror.list_requests("");
    assert!(!asked.is_empty() && !asked.iter().any(|request| request.has_login()));
    assert!(proxy.list_requests("").is_empty());

    mirror.state().needs_login = false;
    mirror.put_image("copy/library/python:latest", &[&base], json!({}));
    assert_eq!(
        run(&host, "image pull python").json()["name"],
        "python:latest"
    );
    run(&host, "image show library/python").json();
    proxy.put_image("app:1", &[&base], json!({}));
    run(&host, "image pull images.test/app:1").json();
    assert_eq!(
        proxy
            .list_requests("http://images.test/v2/app/manifests/1")
            .len(),
        1
    );

    host.stop();
    host.add_option("--docker-config", dir.path());
    host.start();
    run(&host, &format!("image pull {addr}/app:host")).json();
    assert!(!host.log().contains("secret") && !host.log().contains(LOGIN));
}

#[test]
fn user_workdir_and_entrypoint_of_an_image_apply() {
    let (registry, base) = (Registry::start(), build_base());
    let mut host = prepare_host(&[&registry.addr]);
    host.start();
    let top = build_layer("mkdir -m 777 out; mkfifo -m 666 never");
    let script = "echo $0 $HOME $PWD $A >/out/said; echo up; [ $0 = once ] || read -r _ </never";
    let config = json!({
        "User": "app", "WorkingDir": "/srv/app", "Env": ["A=b"],
        "Entrypoint": ["sh", "-c", script], "Cmd": ["default"],
    });
    registry.put_image("app:1", &[&base, &top], config);
    registry.put_image("app:broken", &[&base], json!({"Cmd": ["absent"]}));
    registry.put_image("app:foreign", &[&base], json!({"User": "100000"}));
    let name = format!("{}/app", registry.addr);
    let look = "read -r said </out/said; echo $said; [ -O /out/said ] && [ ! -w /etc ] && echo app";

    run(
        &host,
        &format!("sandbox create a {name}:1 --run-entrypoint"),
    )
    .json();
    host.kill_and_restore("a");
    assert_eq!(
        stdout_of(&host.exec("a", look)),
        "default / /srv/app b\napp\n"
    );
    let read_log = || crate::logs::read_log(&host, "a --key entrypoint");
    wait_until("the entrypoint prints", || !read_log().is_empty());
    run(&host, "command kill a entrypoint").json();
    assert!(read_log().ends_with("up\n"), "{}", read_log());

    run(
        &host,
        &format!("run --image {name}:1 --name b --run-entrypoint once"),
    )
    .json();
    assert_eq!(stdout_of(&host.exec("b", look)), "once / /srv/app b\napp\n");
    run(&host, &format!("sandbox create c {name}:1 --user root")).json();
    let as_root = host.exec("c", "[ -O . ] && [ ! -e /out/said ] && pwd");
    assert_eq!(stdout_of(&as_root), "/srv/app\n");
    let broken = run(
        &host,
        &format!("sandbox create d {name}:broken --run-entrypoint"),
    );
    expect_failure(broken, EXIT_INVALID, "absent");
    let foreign = run(&host, &format!("sandbox create e {name}:foreign"));
    expect_failure(foreign, EXIT_INVALID, "--user");
}
