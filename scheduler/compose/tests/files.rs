//! Several files, `extends`, `include`, anchors and profiles.

use tidepool_compose::{Content, Project};

use crate::{list_env, read_text, read_with};

fn list_names(project: &Project) -> Vec<&str> {
    project.services.iter().map(|s| s.name.as_str()).collect()
}

#[test]
fn later_file_merges_replaces_and_resets() {
    let first = "services: {a: {image: i, command: [x, y], user: u, environment: [A=1, B=1, C=1], \
                 volumes: [/kept, ./old:/data], tmpfs: /old, dns: 1.1.1.1}}";
    let second = "services: {a: {command: [z], user: !reset null, environment: {B: 2, C: null}, \
                  volumes: [./new:/data/], tmpfs: !override [/new], dns: [8.8.8.8]}}";
    let files = [("compose.yaml", first), ("sub/more.yaml", second)];
    let project = read_with(&files, |input| input.files.push("/p/sub/more.yaml".into())).unwrap();
    let service = &project.services[0];
    assert_eq!(service.command, Some(vec!["z".into()]));
    assert_eq!(service.user, None);
    assert_eq!(list_env(service), ["A=1", "B=2"]);
    assert_eq!(
        Vec::from_iter(service.tmpfs.iter().map(|t| &t.target)),
        ["/new"]
    );
    assert_eq!(
        Vec::from_iter(service.mounts.iter().map(|m| &m.target)),
        ["/data", "/kept"]
    );
    let bound = &project.volumes[&service.mounts[0].volume];
    assert!(
        matches!(bound, Content::Copy { path, .. } if path == "/p/new"),
        "{bound:?}"
    );
}

#[test]
fn extended_and_included_files_keep_their_own_directories_and_variables() {
    let files = [
        (
            "compose.yaml",
            "include: [db/compose.yaml]\nservices:\n  \
             web: {extends: {file: lib/base.yaml, service: base}, environment: {B: own}}\n  \
             db: {user: over}",
        ),
        (
            "lib/base.yaml",
            "services:\n  root: {build: app, env_file: vars}\n  \
             base: {extends: root, environment: [B=base, C=base]}",
        ),
        ("lib/vars", "A=lib"),
        (
            "db/compose.yaml",
            "services: {db: {image: 'db:$TAG$OUTER', build: {target: t}}}",
        ),
        ("db/.env", "TAG=1\nOUTER=hidden"),
        (".env", "OUTER=x"),
    ];
    let project = read_with(&files, |_| {}).unwrap();
    assert_eq!(list_names(&project), ["web", "db"]);
    let (web, db) = (&project.services[0], &project.services[1]);
    assert_eq!(list_env(web), ["A=lib", "B=own", "C=base"]);
    assert_eq!(web.build.as_ref().unwrap().context, "/p/lib/app");
    assert_eq!(db.build.as_ref().unwrap().context, "/p/db");
    assert_eq!(
        (db.image.as_deref(), db.user.as_deref()),
        (Some("db:1x"), Some("over"))
    );
}

#[test]
fn own_keys_win_over_merged_anchors() {
    let text = "x-a: &a {image: a, user: a}\nx-b: &b {image: b, hostname: b}\n\
                services:\n  s:\n    user: own\n    <<: [*a, *b]\n    command: [\n      'x'\n    ]";
    let service = read_text(text).unwrap().services.remove(0);
    let found = [service.image, service.user, service.hostname].map(Option::unwrap);
    assert_eq!(found, ["a", "own", "b"]);
}

#[test]
fn profiles_choose_the_services() {
    let text = "services:\n  z: {image: i, depends_on: {b: {required: false}}}\n  \
                b: {image: i, profiles: [debug], x-default: true}\n  c: {image: i, scale: 0}";
    let plain = read_text(text).unwrap();
    assert_eq!(
        (list_names(&plain), &*plain.default_service),
        (vec!["z"], "z")
    );
    assert!(plain.services[0].depends_on.is_empty());
    let named = read_with(&[("compose.yaml", text)], |i| {
        i.profiles.push("debug".into())
    })
    .unwrap();
    assert_eq!(
        (list_names(&named), &*named.default_service),
        (vec!["z", "b"], "b")
    );
    let files = [("compose.yaml", text), (".env", "COMPOSE_PROFILES=x,debug")];
    assert_eq!(read_with(&files, |_| {}).unwrap(), named);
}
