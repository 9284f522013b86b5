//! The meaning of the keys of a service.

use std::time::Duration;

use tidepool_compose::{Content, Limits, Restart};

use crate::{read_service, read_text, read_with, write_service};

#[test]
fn command_as_text_is_split_without_a_shell() {
    let service = read_service(r#"command: 'sh -c "a  b" '''' e\ f $$(x\ y)', entrypoint: ''"#);
    assert_eq!(
        service.command.unwrap(),
        ["sh", "-c", "a  b", "", "e f", r"$(x\ y)"]
    );
    assert_eq!(service.entrypoint, Some(Vec::new()));
    let project = read_text(&write_service("command: a b && c")).unwrap();
    assert_eq!(project.services[0].command.as_deref().unwrap(), ["a", "b"]);
    assert!(project.warnings[0].starts_with("services.a.command ends before its &"));
}

#[test]
fn limits_times_and_signals_have_their_units() {
    let service = read_service(
        "mem_limit: 1.5GiB, tmpfs: '/dev/shm:size=64m', pids_limit: -1, restart: 'on-failure:3', \
         deploy: {resources: {limits: {cpus: '0.5'}}}, stop_signal: SIGRTMIN+3, \
         healthcheck: {test: a b, interval: 1m30.5s, timeout: 0s}",
    );
    let limits = Limits {
        memory_bytes: Some(1536 << 20),
        pids: None,
        cpu_millis: Some(500),
        shm_bytes: Some(64 << 20),
    };
    assert_eq!(service.limits, limits);
    assert_eq!(
        (service.restart, service.stop_signal),
        (Restart::OnFailure(Some(3)), Some(37))
    );
    let check = service.health_check.unwrap();
    assert_eq!(check.argv, ["/bin/sh", "-c", "a b"]);
    assert_eq!(
        (check.interval, check.timeout),
        (Some(Duration::from_millis(90_500)), None)
    );
    assert_eq!(
        read_service("healthcheck: {test: [NONE]}").health_check,
        None
    );
}

#[test]
fn services_get_their_networks_and_names() {
    let project = read_text(
        "services:\n  a: {image: i, links: ['b:old'], networks: [back]}\n  \
         b: {image: i, container_name: box, networks: {back: {aliases: [db]}, default: }}\n  \
         c: {image: i, network_mode: 'service:b'}\n  d: {image: i, network_mode: none}\n  \
         e: {image: i, network_mode: 'service:c'}\n\
         networks: {back: {internal: true}, unused: {external: true}}",
    );
    let project = project.unwrap();
    assert_eq!(
        project.networks,
        [("back".into(), true), ("default".into(), false)].into()
    );
    let [a, b, c, d, e] = &project.services[..] else {
        panic!("{project:?}")
    };
    assert_eq!(Vec::from_iter(&b.networks["back"]), ["box", "db", "old"]);
    assert_eq!(Vec::from_iter(&b.networks["default"]), ["box"]);
    assert!(a.depends_on.contains_key("b") && c.depends_on.contains_key("b"));
    assert_eq!(c.network_of.as_deref(), Some("b"));
    assert_eq!(e.network_of, c.network_of);
    assert!(c.networks.is_empty() && d.networks.is_empty());
}

#[test]
fn binds_within_each_other_share_one_copy() {
    let project = read_text(
        "services:\n  a: {image: i, volumes: ['./data:/a', './data-2:/b']}\n  \
         b: {image: i, volumes: [{type: bind, source: data/x, target: /x, read_only: true}], \
         secrets: [{source: s, mode: 0440}]}\n  c: {image: i, volumes_from: ['a:ro']}\n\
         secrets: {s: {environment: COMPOSE_PROJECT_NAME}}",
    );
    let project = project.unwrap();
    let [a, b, c] = &project.services[..] else {
        panic!("{project:?}")
    };
    let copy = Content::Copy {
        path: "/p/data".into(),
        mounted: [("/p/data".into(), false), ("/p/data/x".into(), true)].into(),
    };
    let (secret, inner) = (&b.mounts[0], &b.mounts[1]);
    assert_eq!(project.volumes[&inner.volume], copy);
    assert_eq!(inner.subpath.as_deref(), Some("content/x"));
    assert_eq!(
        [&a.mounts[0].volume, &c.mounts[0].volume],
        [&inner.volume; 2]
    );
    assert_ne!(a.mounts[1].volume, inner.volume);
    assert!(c.mounts[0].read_only && !a.mounts[0].read_only);
    assert_eq!(secret.target, "/run/secrets/s");
    let file = Content::File {
        text: "p".into(),
        mode: 0o440,
        uid: 0,
        gid: 0,
    };
    assert_eq!(project.volumes[&secret.volume], file);
}

#[test]
fn keys_without_effect_and_unset_variables_are_named() {
    let keys = "ports: [80], labels: [a], privileged: false, cap_add: [], user: $WHO";
    let project = read_text(&write_service(keys)).unwrap();
    assert_eq!(project.ignored, ["services.a.ports"]);
    assert_eq!(project.warnings.len(), 2);
    assert!(project.warnings[0].contains("WHO is not set"));
}

#[test]
fn unknown_profile_and_name_of_a_volume_get_a_warning() {
    let text = write_service("profiles: [known], volumes: ['v:/v']") + "volumes: {v: {name: n}}";
    let project = read_with(&[("compose.yaml", &text)], |input| {
        input.profiles = ["known", "*", "typo"].map(String::from).into();
    });
    let warnings = project.unwrap().warnings;
    assert_eq!(warnings.len(), 2, "{warnings:?}");
    assert_eq!(warnings[0], "no service has the profile typo");
    assert!(warnings[1].starts_with("volumes.v.name is no volume of"));
}

#[test]
fn keys_that_endanger_nothing_are_accepted_with_a_warning() {
    let keys = "cap_add: [chown, CAP_SETUID, SYS_PTRACE], extra_hosts: ['h:host-gateway'], \
                networks: [n], volumes: ['v:/v']";
    let rest = "networks: {n: {external: true}}\nvolumes: {v: {external: true}}";
    let project = read_text(&(write_service(keys) + rest)).unwrap();
    assert_eq!(project.services[0].extra_hosts["h"], "240.0.0.1");
    assert!(project.warnings[0].contains("leads nowhere"));
    let ignored = [
        "networks.n.external",
        "volumes.v.external",
        "services.a.cap_add",
    ];
    assert_eq!(project.ignored, ignored);
}
