//! Patches between checkpoints, applied by real git.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{EXIT_INVALID, EXIT_NOT_FOUND};
use tidepool_cluster_tests::{CommandOutput, SharedHost, TestHost};
use tidepool_proto::api::changes::{LeftOutReason, Patch, PatchQuery};

/// Makes the first or the second state of `/etc`, which also has files of the image.
const STATES: &str = r#"
import os, random, shutil, sys
os.chdir("/etc")
is_second = sys.argv[1] == "second"
def write(name, data, mode=0o644):
    os.makedirs(os.path.dirname(name) or ".", exist_ok=True)
    with open(name, "wb") as file: file.write(data)
    os.chmod(name, mode)
def remove(name):
    if os.path.isdir(name) and not os.path.islink(name): shutil.rmtree(name)
    elif os.path.lexists(name): os.remove(name)
noise = random.Random(1).randbytes(300_000)
PAIRS = {
    "added": (None, b"new\n"), "removed": (b"old\n", None),
    "empty-added": (None, b""), "empty-removed": (b"", None),
    "emptied": (b"a\n", b""), "filled": (b"", b"a"),
    "gains-newline": (b"a\nb", b"a\nb\n"), "keeps-no-newline": (b"a\nb", b"c\nb"),
    "crlf": (b"a\r\nb\r\n", b"a\r\nc\r\n\rd"), "latin": (b"caf\xe9\n", b"caf\xe8\n"),
    "like-a-patch": (b"-- a\n\\ b\n", b"++ b\n@@ -1 +1 @@\ndiff --git a/x b/x\n"),
    "binary": (noise, noise[:1000] + b"\0" + noise), "to-binary": (b"a\n", b"\0"),
    "binary-added": (None, bytes(53)), "link": ("a", "b c"), "link-added": (None, "/none"),
    "file-to-link": (b"same", "same"), "file-to-dir": (b"a\n", {"in": b"b\n"}),
    "link-to-dir": ("elsewhere", {"in": b"b\n"}), "tree": ({"a/b/c": b"c\n", "d": b"\0"}, None),
    "made-anew": ({"kept": b"k\n", "lost": b"l\n"}, {"kept": b"k\n"}),
    ".git": (None, {"HEAD": b"x\n"}), "inner/.git": (None, b"gitdir: x\n"),
}
for odd in ["a b", "end ", 'q"uote', "back\\slash", "new\nline", "tab\t", "\xe9", "\udcff", "-x"]:
    PAIRS[f"odd/{odd}"] = (b"1\n", b"2\n")
    PAIRS[f"odd-empty/{odd}"] = (None, b"")
for seed in range(60):
    draw = random.Random(seed)
    line = lambda: draw.choice([b"a\n", b"b\n", b"\n", b"%d\n" % draw.randrange(99)])
    old = [line() for _ in range(draw.randrange(40))]
    new = [b"".join([line() for _ in range(draw.randrange(3))]) if draw.random() < 0.15 else kept
           for kept in [b"", *old, b""]]
    PAIRS[f"random/{seed}"] = (b"".join(old), b"".join(new)[: draw.choice([None, -1])])
for name, pair in PAIRS.items():
    remove(name)
    wanted = pair[is_second]
    if isinstance(wanted, bytes): write(name, wanted)
    elif isinstance(wanted, str): os.symlink(wanted, name)
    elif wanted: [write(f"{name}/{inner}", data) for inner, data in wanted.items()]
write("mode only", b"same\n", 0o755 if is_second else 0o644)
write("mode-and-text", b"%d\n" % is_second, 0o644 if is_second else 0o700)
if is_second:
    with open("passwd", "a") as file: file.write("new:x:7:7::/:/bin/sh\n")
    os.rename("group", "moved-group")
"#;

const BEYOND_LIMITS: &str = "mkdir -p /w/empty /w/cache /w/.GIT; cd /w; echo a >.GIT/a
    echo a >cache/a; echo b >text; printf '\\0' >binary; seq 1000 >long; ln -s /etc link
    python3 -c 'import os; os.mkfifo(\"pipe\"); open(\"large\", \"w\").truncate(17 << 20)'";

#[test]
fn git_turns_the_files_of_one_checkpoint_into_those_of_another() {
    let (host, dir) = (SharedHost::borrow(), tempfile::tempdir().unwrap());
    host.create("web");
    let [first, second] = ["first", "second"].map(|state| {
        host.cli(["exec", "web", "python3", "-c", STATES, state])
            .json();
        let copy = dir.path().join(state);
        host.cli(["cp", "web:/etc", copy.to_str().unwrap()]).json();
        copy
    });
    host.exec("web", BEYOND_LIMITS);
    // From here on, only the store has the files.
    host.cli(["sandbox", "rm", "web"]).json();

    let states = [&first, &second].map(|copy| read_files(copy));
    assert!(states[0].len() > 80 && states[0] != states[1]);
    for (from, to, expected) in [("@2", "@3", &states[1]), ("@3", "@2", &states[0])] {
        let printed = host.cli([
            "checkpoint",
            "diff",
            "web",
            from,
            to,
            "--patch",
            "--dir=/etc/",
        ]);
        let patch: Patch = serde_json::from_value(printed.json()).unwrap();
        assert!(!patch.text.contains(".git"), "{}", patch.text);
        let file = dir.path().join("patch");
        std::fs::write(&file, &patch.text).unwrap();
        let mut git = Command::new("git");
        git.env("GIT_CEILING_DIRECTORIES", dir.path());
        git.env("GIT_CONFIG_GLOBAL", "/dev/null");
        git.current_dir(&first).arg("apply").arg(file);
        let applied = CommandOutput::from(git.output().unwrap());
        assert_eq!(applied.code, 0, "{applied:?}");
        let found = read_files(&first);
        let differs = |path: &&PathBuf| found.get(*path) != expected.get(*path);
        let wrong = Vec::from_iter(found.keys().chain(expected.keys()).filter(differs));
        assert!(wrong.is_empty(), "{from} to {to}: {wrong:?}");
    }
    check_limits(&host);
}

#[test]
fn patch_of_a_fork_has_its_users_edits_but_not_its_new_identity() {
    let host = SharedHost::borrow();
    let list_changed = |sandbox: &str, script: &str| {
        host.cli(["exec", sandbox, "--", "sh", "-c", script]).json();
        let patch = host
            .cli(["checkpoint", "diff", sandbox, "@1", "--patch"])
            .json();
        let lines = patch["text"].as_str().unwrap().lines();
        Vec::from_iter(lines.filter_map(|line| Some(line.strip_prefix("+++ b")?.to_owned())))
    };
    host.create("parent");
    assert_eq!(
        list_changed("parent", "printf '%032d\\n' 1 >/etc/machine-id"),
        ["/etc/machine-id"]
    );
    host.cli(["fork", "parent", "child"]).json();
    assert_eq!(list_changed("child", "echo 1 >/work"), ["/work"]);
    assert_eq!(
        list_changed("child", "echo ::1 db >>/etc/hosts"),
        ["/etc/hosts", "/work"]
    );
}

fn check_limits(host: &TestHost) {
    use LeftOutReason::{Binary, EmptyDirectory, PatchFull, RefusedName, Special, TooLarge};
    let query = PatchQuery {
        from: "@3".into(),
        to: None,
        dir: Some("/w".into()),
        exclude: Some("# caches\ncache/".into()),
        binary: Some(false),
        max_bytes: Some(1000),
    };
    let patch = host.api().ask(calls::make_patch("web", &query)).unwrap();
    let left_out = Vec::from_iter(patch.left_out.iter().map(|p| (p.path.as_str(), p.reason)));
    let expected = [
        (".GIT/a", RefusedName),
        ("binary", Binary),
        ("empty", EmptyDirectory),
        ("large", TooLarge),
        ("long", PatchFull),
        ("pipe", Special),
    ];
    assert_eq!(left_out, expected);
    assert_eq!((patch.files, patch.is_complete), (2, false), "{patch:?}");
    for (dir, code, text) in [
        ("/w", 3, "left out large: it has more than 16 MiB"),
        ("/w/empty", 0, "no file differs"),
        ("w", EXIT_INVALID, "not an absolute path"),
        ("/w/link", EXIT_INVALID, "is a link to /etc"),
        ("/w/none", EXIT_NOT_FOUND, "neither checkpoint has"),
    ] {
        let run = host.cli(["checkpoint", "diff", "web", "@1", "--patch", "--dir", dir]);
        assert!(run.code == code && run.stderr.contains(text), "{run:?}");
    }
}

/// Reads the files and links below a directory as git sees them, each with its kind.
fn read_files(root: &Path) -> BTreeMap<PathBuf, (&'static str, Vec<u8>)> {
    let (mut files, mut paths) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = paths.pop() {
        let meta = path.symlink_metadata().unwrap();
        let file = if path.ends_with(".git") {
            continue;
        } else if meta.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        } else if meta.is_symlink() {
            (
                "link",
                path.read_link().unwrap().into_os_string().into_vec(),
            )
        } else if meta.permissions().mode() & 0o100 == 0 {
            ("plain", std::fs::read(&path).unwrap())
        } else {
            ("executable", std::fs::read(&path).unwrap())
        };
        files.insert(path.strip_prefix(root).unwrap().to_owned(), file);
    }
    files
}
