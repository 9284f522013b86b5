//! Finds the commit of a source tree: a checkout, or an archive of one.

use std::path::{Path, PathBuf};
use std::process::Command;

/// `git archive` writes the commit into this file, as `.gitattributes` asks.
const STAMP: &str = "ops/common/version/COMMIT";
const DIGITS: usize = 8;

/// Returns the first digits of the commit of the tree at `root`.
pub(crate) fn find_commit(root: &Path) -> Option<String> {
    let shorten = |id: String| {
        let start = id.get(..DIGITS)?;
        let is_id = start.bytes().all(|b| b.is_ascii_hexdigit());
        is_id.then(|| start.to_owned())
    };
    let stamped = std::fs::read_to_string(root.join(STAMP)).ok();
    let checked_out = || shorten(ask_git(root, &["rev-parse", "HEAD"])?);
    stamped.and_then(shorten).or_else(checked_out)
}

/// Lists files of which at least one changes with the commit.
pub(crate) fn list_sources(root: &Path) -> Vec<PathBuf> {
    let branch = ask_git(root, &["symbolic-ref", "HEAD"]);
    // A packed branch has no file until its next commit, which the log shows.
    let names = ["HEAD", "logs/HEAD", "reftable/tables.list"].into_iter();
    let locate = |name| ask_git(root, &["rev-parse", "--git-path", name]);
    let of_git = names.chain(branch.as_deref()).filter_map(locate);
    let all = of_git.chain([STAMP.into()]).map(|path| root.join(path));
    all.filter(|path| path.is_file()).collect()
}

fn ask_git(root: &Path, arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // Otherwise git would answer for any repository that the tree lies in.
    git.current_dir(root).arg("--git-dir=.git");
    let output = git.args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
