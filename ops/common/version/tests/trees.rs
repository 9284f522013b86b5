//! The commit of each kind of source tree, with the real git.

#[path = "../src/commit.rs"]
mod commit;

use std::path::Path;
use std::process::Command;

use commit::{find_commit, list_sources};

const COMMIT: &str = "git -c user.name=a -c user.email=a@b commit -q --allow-empty -m change
                      git rev-parse --short=8 HEAD";

fn run_script(dir: &Path, script: &str) -> String {
    let mut shell = Command::new("sh");
    shell.env("GIT_CONFIG_GLOBAL", "/dev/null").current_dir(dir);
    let output = shell.args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[test]
fn checkouts_and_archives_know_their_commit_and_a_bare_copy_claims_none() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path();
    let attributes = include_str!("../../../../.gitattributes");
    std::fs::write(root.join(".gitattributes"), attributes).unwrap();
    let start = "mkdir -p ops/common/version; echo '$Format:%H$' >ops/common/version/COMMIT; git init; git add .";
    run_script(root, start);
    let first = run_script(root, COMMIT);
    let derive = "mkdir archive copy; git archive HEAD | tar -xC archive; cp -r ops copy
                  git worktree add linked; git pack-refs --all";
    run_script(root, derive);
    for tree in [root, &root.join("linked")] {
        let sources = list_sources(tree);
        let read = || Vec::from_iter(sources.iter().map(|file| std::fs::read(file).unwrap()));
        let before = read();
        let next = run_script(tree, COMMIT);
        assert_eq!(find_commit(tree), Some(next));
        assert_ne!(read(), before, "cargo would miss the commit");
    }
    assert_eq!(find_commit(&root.join("archive")), Some(first));
    assert_eq!(find_commit(&root.join("copy")), None);
}
