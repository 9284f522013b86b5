//! The requests for summaries and pages, against one real host.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_cluster_tests::api::{Api, calls};
use tidepool_cluster_tests::{TestHost, wait_until};
use tidepool_proto::api::ChangeKind::{Added, Metadata, Modified, Removed};
use tidepool_proto::api::changes::*;
use tidepool_proto::api::overview::*;
use tidepool_proto::{ErrorKind, TurnNo};

/// The scripts of turns 2, 3 and 4.
const SCRIPTS: [&str; 3] = [
    "mkdir -p /w/old; cd /w; seq 20000 >long; touch old/file mode time; printf a >end",
    r#"cd /w; sed -i 's/^100$/changed/; /^15000$/d' long; rm -r old; chmod 600 mode; touch time
    echo a >end; echo new >>/etc/passwd; printf 'a\0' >binary; truncate -s 3M large; ln -s end link
    echo odd >"$(printf 'a\377\\b')"; python3 -c 'print("x" + chr(233) * 3000)' >wide"#,
    "seq 400000; echo failed >&2",
];

#[test]
fn pages_show_changes_output_forks_and_the_effect_of_a_rule() {
    let host = TestHost::new();
    host.create("web");
    for script in SCRIPTS {
        host.exec("web", script);
    }
    let api = host.api();
    check_paths(&api);
    check_lines(&api);
    check_output(&api);
    check_preview(&api);
    host.cli(["fork", "web", "child"]).json();
    host.cli(["fork", "child", "grandchild"]).json();
    host.cli(["sandbox", "rm", "child"]).json();
    check_overview(&api);
    let list = |name: &str| api.ask(calls::list_relatives(name, &ForkRange::default()));
    let middle = list("child").unwrap();
    assert_eq!(middle.ancestors[0].name, "web");
    assert_eq!(middle.forks[0].name, "grandchild");
    assert_eq!(middle.sandbox.forked_at, Some(TurnNo(3)));
    host.cli(["sandbox", "rm", "--forget", "child"]).json();
    let root = list("web").unwrap();
    assert_eq!(
        (root.sandbox.forks, &*root.forks[0].name),
        (1, "grandchild")
    );
}

fn check_paths(api: &Api) {
    let list = |skip, limit| {
        let (from, to) = ("@2".into(), "@3".into());
        let range = ChangeRange {
            from,
            to,
            skip,
            limit,
        };
        api.ask(calls::list_changed_paths("web", &range)).unwrap()
    };
    let all = list(None, None);
    let found: Vec<_> = all.paths.iter().map(|p| (&*p.path, p.change)).collect();
    let expected = [
        ("etc/passwd", Modified),
        (r"w/a\xff\\b", Added),
        ("w/binary", Added),
        ("w/end", Modified),
        ("w/large", Added),
        ("w/link", Added),
        ("w/long", Modified),
        ("w/mode", Metadata),
        ("w/old", Removed),
        ("w/old/file", Removed),
        ("w/wide", Added),
    ];
    assert_eq!(found, expected);
    let (middle, last) = (list(Some(3), Some(4)), list(Some(7), Some(4)));
    assert_eq!([middle.paths, last.paths].concat(), all.paths[3..]);
    assert!(middle.has_more && !last.has_more);
}

fn check_lines(api: &Api) {
    let call = |path: &str, skip| {
        let (from, to, path) = ("@2".into(), "@3".into(), path.into());
        let range = LineRange {
            from,
            to,
            path,
            skip,
            limit: Some(3),
        };
        calls::list_changed_lines("web", &range)
    };
    let page = |path: &str, skip| api.ask(call(path, skip)).unwrap();
    let lines = |path: &str, skip| -> Vec<String> {
        let lines = page(path, skip).lines.into_iter();
        let show = |l: DiffLine| format!("{:?} {:?} {}", l.before, l.after, l.text);
        lines.map(show).collect()
    };
    let long = page("w/long", None);
    assert_eq!((long.total, long.added, long.removed), (15, 1, 2));
    assert_eq!(
        lines("w/long", Some(3)),
        [
            "Some(100) None 100\n",
            "None Some(100) changed\n",
            "Some(101) Some(101) 101\n"
        ]
    );
    assert_eq!(lines("w/end", None), ["Some(1) None a", "None Some(1) a\n"]);
    assert_eq!(lines("w/link", None), ["None Some(1) end\n"]);
    assert_eq!(lines(r"w/a\xff\\b", None), ["None Some(1) odd\n"]);
    let of_image = page("etc/passwd", None);
    assert_eq!((of_image.added, of_image.removed), (1, 0));
    let wide = page("w/wide", None).lines.remove(0);
    assert_eq!((wide.text.len(), wide.is_cut), (4095, true));
    assert_eq!(
        page("w/binary", None).not_compared,
        Some(NotCompared::Binary)
    );
    assert_eq!(
        page("w/large", None).not_compared,
        Some(NotCompared::TooLarge)
    );
    for absent in ["w/absent", "w/end/below", "w/../w/end"] {
        assert_eq!(
            api.expect_failure(call(absent, None)).kind(),
            ErrorKind::NotFound
        );
    }
}

fn check_output(api: &Api) {
    let whole: String = (1..=400_000).map(|n| format!("{n}\n")).collect();
    let call = |turn, skip: usize| {
        let (skip, limit) = (Some(skip as u32), Some(100));
        calls::read_turn_output("web", turn, &OutputRange { skip, limit })
    };
    // The second page spans two chunks.
    for skip in [0, (2 << 20) - 50, whole.len() - 10, whole.len() + 5] {
        let page = api.ask(call(4, skip)).unwrap();
        let expected: Vec<u8> = whole.bytes().skip(skip).take(100).collect();
        assert_eq!(STANDARD.decode(page.stdout.data).unwrap(), expected);
        assert_eq!(page.stdout.total_bytes, whole.len() as u64);
        let errors = STANDARD.decode(page.stderr.data).unwrap();
        assert_eq!(errors, b"failed\n"[skip.min(7)..]);
    }
    for turn in [0, 1, 5] {
        assert_eq!(
            api.expect_failure(call(turn, 0)).kind(),
            ErrorKind::NotFound
        );
    }
}

fn check_preview(api: &Api) {
    let rule = serde_json::from_str(r#"{"sandbox": "web", "keep": {"last": 1}}"#).unwrap();
    let before = api.ask(calls::list_rules()).unwrap();
    let preview = api.ask(calls::preview_rule(&rule)).unwrap();
    assert_eq!(api.ask(calls::list_rules()).unwrap(), before);
    assert_eq!(preview.sandboxes[0].kept, [false, false, true]);
    api.ask(calls::set_rule(&rule)).unwrap();
    let plan = api.ask(calls::plan_retention()).unwrap();
    assert_eq!((preview.keeps, preview.removes), (plan.keeps, plan.removes));
    // The space is the difference of two dry runs, between which the store's garbage may change.
    wait_until("a preview frees as much as the plan", || {
        let freed = api.ask(calls::preview_rule(&rule)).unwrap().bytes_back;
        freed > 0 && freed == api.ask(calls::plan_retention()).unwrap().bytes_back
    });
}

fn check_overview(api: &Api) {
    let read = |search: &str, skip| {
        let range = OverviewRange {
            search: Some(search.into()),
            host: None,
            skip: Some(skip),
            limit: Some(2),
        };
        let overview = api.ask(calls::read_overview(&range)).unwrap();
        assert_eq!((overview.living, overview.total), (2, 3));
        let names: Vec<_> = overview.sandboxes.iter().map(|s| &*s.name).collect();
        format!("{}: {}", overview.matches, names.join(" "))
    };
    assert_eq!(read("", 0), "3: grandchild web");
    assert_eq!(read("", 1), "3: web child");
    assert_eq!(read("", 3), "3: ");
    assert_eq!(read("CHILD", 0), "2: grandchild child");
    // A collection may run between the two requests.
    wait_until("the overview has the sizes of the status", || {
        let shown = api.ask(calls::read_overview(&OverviewRange::default()));
        let (shown, store) = (shown.unwrap(), api.ask(calls::read_status()).unwrap().store);
        (shown.logical_bytes, shown.stored_bytes) == (store.logical_bytes, store.chunk_bytes)
    });
}
