//! The calls of `filesystem.Filesystem` that show and change the entries of directories.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use tidepool_host_client::calls;
use tidepool_proto::api::files::{ChangeFiles, FileChange, FileInfo, FileKind, FileQuery};

use crate::envd::caller::{Caller, anchor_path};
use crate::envd::messages::filesystem::*;
use crate::error::{Code, Error, Result};
use crate::host::generate_id;

/// The last time that a message can hold: the end of the year 9999.
const MAX_TIME_MS: i64 = 253_402_300_799_000;

pub(super) async fn stat_entry(caller: Caller, request: PathRequest) -> Result<EntryResponse> {
    let entry = Some(convert_info(read_info(&caller, &request.path).await?));
    Ok(EntryResponse { entry })
}

pub(super) async fn list_dir(caller: Caller, request: PathRequest) -> Result<EntryList> {
    let options = FileQuery {
        depth: Some(request.depth),
        ..FileQuery::default()
    };
    let query = caller.build_query(&request.path, options);
    let call = calls::list_dir(&caller.sandbox.id, &query);
    let infos: Vec<FileInfo> = caller.sandbox.ask(call).await?;
    Ok(EntryList {
        entries: infos.into_iter().map(convert_info).collect(),
    })
}

pub(super) async fn make_dir(caller: Caller, request: PathRequest) -> Result<EntryResponse> {
    let path = anchor_path(&request.path);
    let made = apply_change(&caller, FileChange::MakeDir { path }).await;
    // The SDKs read a conflict as "the directory exists", so a file there needs another error.
    if made.as_ref().is_err_and(|e| e.code == Code::Conflict) {
        require_dir(&caller, &request.path).await?;
    }
    made
}

pub(super) async fn move_entry(caller: Caller, request: MoveRequest) -> Result<EntryResponse> {
    let (path, to) = (
        anchor_path(&request.source),
        anchor_path(&request.destination),
    );
    apply_change(&caller, FileChange::Move { path, to }).await
}

pub(super) async fn remove_entry(caller: Caller, request: PathRequest) -> Result<EntryResponse> {
    if request.path.is_empty() {
        return Err(Error::invalid("the path is empty"));
    }
    apply_change(
        &caller,
        FileChange::Remove {
            path: anchor_path(&request.path),
        },
    )
    .await
}

pub(super) async fn require_dir(caller: &Caller, path: &str) -> Result<()> {
    match read_info(caller, path).await?.kind {
        FileKind::Directory => Ok(()),
        _ => Err(Error::invalid(format!("{path} is not a directory"))),
    }
}

async fn read_info(caller: &Caller, path: &str) -> Result<FileInfo> {
    let query = caller.build_query(path, FileQuery::default());
    let call = calls::describe_path(&caller.sandbox.id, &query);
    caller.sandbox.ask(call).await
}

async fn apply_change(caller: &Caller, change: FileChange) -> Result<EntryResponse> {
    let request = ChangeFiles {
        change,
        user: Some(caller.user.clone()),
        key: generate_id(),
    };
    let call = calls::change_files(&caller.sandbox.id, &request);
    let info: Option<FileInfo> = caller.sandbox.ask(call).await?;
    Ok(EntryResponse {
        entry: info.map(convert_info),
    })
}

pub(super) fn convert_info(info: FileInfo) -> Entry {
    // A symbolic link has the kind of its target, and `Other` if the target is missing.
    let kind = match info.kind {
        FileKind::File => FileType::File,
        FileKind::Directory => FileType::Directory,
        FileKind::Other if info.link.is_some() => FileType::Symlink,
        FileKind::Other => FileType::Unspecified,
    };
    let since_1970 = Duration::from_millis(info.modified_ms.clamp(0, MAX_TIME_MS) as u64);
    Entry {
        name: Path::new(&info.path)
            .file_name()
            .unwrap_or_default()
            .display()
            .to_string(),
        r#type: kind.into(),
        size: info.bytes as i64,
        mode: info.mode,
        permissions: info.format_mode(),
        modified_time: Some((UNIX_EPOCH + since_1970).into()),
        is_symlink: info.link.is_some(),
        symlink_target: info.link,
        path: info.path,
        owner: info.owner,
        group: info.group,
    }
}
