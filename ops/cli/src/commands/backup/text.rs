//! The results of `tidepool backup`, for people.

use tidepool_proto::SandboxId;
use tidepool_proto::api::backup::*;

use crate::commands::state_name;
use crate::human;
use crate::ui::{flexible, left, right, table};

fn count_contents(sandboxes: u64, images: u64) -> String {
    let sandboxes = human::count(sandboxes, "sandbox", "sandboxes");
    format!(
        "{sandboxes} and {}",
        human::count(images, "image", "images")
    )
}

fn describe_backup(backup: &BackupInfo) -> String {
    format!(
        "backup {} of {}: {}, {}",
        backup.number,
        human::time(backup.created_ms),
        count_contents(backup.sandboxes, backup.images),
        human::size(backup.bytes)
    )
}

pub(super) fn describe_created(created: &CreatedBackup) -> String {
    let (backup, sent) = (describe_backup(&created.backup), created.sent_bytes);
    let mut lines = vec![format!("{backup}; {} sent", human::size(sent))];
    let pruned = created.pruned.iter().filter(|p| !p.removed.is_empty());
    lines.extend(pruned.map(describe_pruned));
    lines.join("\n")
}

pub(super) fn describe_list(list: &BackupList) -> String {
    let columns = [
        right("BACKUP"),
        left("CREATED"),
        left("CLUSTER"),
        right("SANDBOXES"),
        right("IMAGES"),
        right("MISSING"),
        right("SIZE"),
        right("ADDED"),
    ];
    let row = |backup: &BackupInfo| {
        vec![
            backup.number.to_string(),
            human::time(backup.created_ms),
            human::escape(&format!("{:.8}", backup.cluster)),
            backup.sandboxes.to_string(),
            backup.images.to_string(),
            backup.missing.len().to_string(),
            human::size(backup.bytes),
            human::size(backup.added_bytes),
        ]
    };
    table(&columns, list.backups.iter().map(row).collect())
}

fn list_sandboxes(sandboxes: &[SandboxInBackup], asleep: &[SandboxId]) -> String {
    let columns = [
        flexible("SANDBOX"),
        left("ID"),
        left("STATE"),
        right("TURN"),
    ];
    let row = |sandbox: &SandboxInBackup| {
        let state = if asleep.contains(&sandbox.id) {
            "asleep"
        } else {
            state_name(sandbox.state)
        };
        vec![
            human::escape(&sandbox.name),
            sandbox.id.short(),
            state.to_owned(),
            sandbox.turn.to_string(),
        ]
    };
    table(&columns, sandboxes.iter().map(row).collect())
}

pub(super) fn describe_contents(contents: &BackupContents) -> String {
    format!(
        "{}\nimages: {}\n{}",
        describe_backup(&contents.backup),
        human::escape(&contents.images.join(", ")),
        list_sandboxes(&contents.sandboxes, &[])
    )
}

pub(super) fn describe_verified(verified: &VerifiedBackup) -> String {
    format!(
        "{}; read {} in {}, {} damaged",
        describe_backup(&verified.backup),
        human::size(verified.read_bytes),
        human::count(verified.packs, "file", "files"),
        verified.damaged_packs.len()
    )
}

pub(super) fn describe_restored(restored: &RestoredBackup, asleep: &[SandboxId]) -> String {
    let (sandboxes, images) = (restored.sandboxes.len(), restored.images.len());
    let mut lines = vec![format!(
        "restored {} from backup {} of {}; {} sent to the store",
        count_contents(sandboxes as u64, images as u64),
        restored.backup.number,
        human::time(restored.backup.created_ms),
        human::size(restored.stored_bytes)
    )];
    if !restored.volumes.is_empty() {
        let names = human::escape(&restored.volumes.join(", "));
        lines.push(format!("restored volumes: {names}"));
    }
    if !restored.existing.is_empty() {
        let names = human::escape(&restored.existing.join(", "));
        lines.push(format!("in the cluster already, and unchanged: {names}"));
    }
    if sandboxes > 0 {
        lines.push(list_sandboxes(&restored.sandboxes, asleep));
    }
    lines.join("\n")
}

pub(super) fn describe_pruned(pruned: &PrunedBackups) -> String {
    let numbers: Vec<_> = pruned.removed.iter().map(u64::to_string).collect();
    let removed = match numbers.as_slice() {
        [] => "no backup".to_owned(),
        [number] => format!("backup {number}"),
        numbers => format!("backups {}", numbers.join(", ")),
    };
    let verb = if pruned.dry_run {
        "would delete"
    } else {
        "deleted"
    };
    let (freed, kept) = (human::size(pruned.freed_bytes), pruned.kept);
    format!("{verb} {removed} and {freed} of data; backups left: {kept}")
}
