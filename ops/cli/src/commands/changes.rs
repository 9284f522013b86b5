//! The table of changed paths, for diffs and merges.

use tidepool_proto::api::{ChangeKind, PathChange};

use crate::human;
use crate::ui::{flexible, left, right, table};

pub(crate) fn diff_table(paths: &[PathChange]) -> String {
    let columns = [
        left("CHANGE"),
        right("BEFORE"),
        right("AFTER"),
        flexible("PATH"),
    ];
    let row = |p: &PathChange| {
        let before = (p.change != ChangeKind::Added).then(|| human::size(p.bytes_before));
        let after = (p.change != ChangeKind::Removed).then(|| human::size(p.bytes_after));
        vec![
            change_name(p.change).to_owned(),
            before.unwrap_or_else(|| "-".to_owned()),
            after.unwrap_or_else(|| "-".to_owned()),
            human::escape(&p.path),
        ]
    };
    table(&columns, paths.iter().map(row).collect())
}

pub(crate) fn change_name(kind: ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Added => "added",
        ChangeKind::Removed => "removed",
        ChangeKind::Modified => "modified",
        ChangeKind::Metadata => "metadata",
    }
}
