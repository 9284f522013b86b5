//! The table of the sandboxes and images that retention rules let expire.

use tidepool_proto::api::retention::ExpiryPreview;
use tidepool_proto::api::space::UsageKind;

use crate::commands::df::name_kind;
use crate::human;
use crate::ui::{Ui, flexible, left, right, table};

/// Returns `None` if nothing expires.
pub(super) fn format_expiring(expiring: Option<&[ExpiryPreview]>) -> Option<String> {
    let expiring = expiring.filter(|all| !all.is_empty())?;
    let row = |one: &ExpiryPreview| {
        vec![
            name_kind(one.kind),
            one.count.to_string(),
            one.due.map_or("?".into(), |due| due.to_string()),
            one.first_in_s.map_or("?".into(), human::duration),
            human::escape(&one.names.join(", ")),
        ]
    };
    let columns = [
        left("KIND"),
        right("EXPIRING"),
        right("DUE"),
        right("FIRST GOES IN"),
        flexible("NAMES"),
    ];
    let rows = table(&columns, expiring.iter().map(row).collect());
    Some(rows.trim_end().to_owned())
}

/// Warns if the time of anything has passed, so that a person can still stop its deletion.
pub(super) fn warn_of_deletions(expiring: &[ExpiryPreview], ui: Ui) {
    // A build makes its cache again.
    let lasting = expiring
        .iter()
        .filter(|one| one.kind != UsageKind::BuildCache);
    let due = lasting.filter(|one| one.due.is_some_and(|n| n > 0));
    let count = due.clone().filter_map(|one| one.due).sum();
    let when = match due.filter_map(|one| one.first_in_s).min() {
        _ if count == 0 => return,
        Some(0) => "now".to_owned(),
        Some(seconds) => format!("in {}", human::duration(seconds)),
        None => "after the pause that `tidepool status` shows".to_owned(),
    };
    let things = human::count(count, "sandbox or image is", "sandboxes or images are");
    ui.warn(&format!(
        "{things} due, and the deletion begins {when}; to stop it, set a longer time"
    ));
}
