//! The calls of `filesystem.Filesystem` that show and change the entries of directories.

use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use tidepool_host_client::calls;
use tidepool_proto::api::files::{ChangeFiles, FileChange, FileInfo, FileKind, FileQuery};

use crate::envd::caller::Caller;
use crate::envd::messages::filesystem::*;
use crate::error::{Code, Error, Result};
use crate::host::generate_id;

/// The last time that a message can hold: the end of the year 9999.
const MAX_TIME_MS: i64 = 253_402_300_799_000;

pub(super) async fn stat_entry(caller: Caller, request: PathRequest) -> Result<EntryResponse> {
    let info = read_info(&caller, &request.path).await;
    let entry = Some(convert_info(
        info.map_err(|e| e.lead(Code::NotFound, "file not found"))?,
    ));
    Ok(EntryResponse { entry })
}

pub(super) async fn list_dir(caller: Caller, request: PathRequest) -> Result<EntryList> {
    let options = FileQuery {
        depth: Some(request.depth),
        ..FileQuery::default()
    };
    let query = caller.build_query(&request.path, options);
    let call = calls::list_dir(&caller.sandbox.id, &query);
    let infos: Vec<FileInfo> = caller
        .sandbox
        .ask(call)
        .await
        .map_err(|e| e.lead(Code::NotFound, "path not found"))?;
    Ok(EntryList {
        entries: infos.into_iter().map(convert_info).collect(),
    })
}

pub(super) async fn make_dir(caller: Caller, request: PathRequest) -> Result<EntryResponse> {
    let path = caller.anchor_path(&request.path);
    let made = apply_change(&caller, FileChange::MakeDir { path }).await;
    // The SDKs read a conflict as "the directory exists", so a file there needs another error.
    if made.as_ref().is_err_and(|e| e.code == Code::Conflict) {
        require_dir(&caller, &request.path).await?;
    }
    made.map_err(|e| e.lead(Code::Conflict, "directory already exists"))
}

pub(super) async fn move_entry(caller: Caller, request: MoveRequest) -> Result<EntryResponse> {
    let (path, to) = (
        caller.anchor_path(&request.source),
        caller.anchor_path(&request.destination),
    );
    let moved = apply_change(&caller, FileChange::Move { path, to }).await;
    moved.map_err(|e| e.lead(Code::NotFound, "source file not found"))
}

pub(super) async fn remove_entry(caller: Caller, request: PathRequest) -> Result<EntryResponse> {
    if request.path.is_empty() {
        return Err(Error::invalid("the path is empty"));
    }
    apply_change(
        &caller,
        FileChange::Remove {
            path: caller.anchor_path(&request.path),
        },
    )
    .await
}

/// Returns the absolute path of a directory.
pub(super) async fn require_dir(caller: &Caller, path: &str) -> Result<String> {
    let info = read_info(caller, path).await?;
    match info.kind {
        FileKind::Directory => Ok(info.path),
        _ => Err(Error::invalid(format!(
            "path is not a directory: {}",
            info.path
        ))),
    }
}

pub(super) async fn read_info(caller: &Caller, path: &str) -> Result<FileInfo> {
    let query = caller.build_query(path, FileQuery::default());
    let call = calls::describe_path(&caller.sandbox.id, &query);
    caller.sandbox.ask(call).await
}

async fn apply_change(caller: &Caller, change: FileChange) -> Result<EntryResponse> {
    let request = ChangeFiles {
        service: None,
        change,
        user: Some(caller.user.clone()),
        key: generate_id(),
        as_root: true,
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
    let mut permissions = info.format_mode();
    if info.link.is_some() {
        permissions.replace_range(..1, "L");
    }
    // A link without a target counts as its own. An older sandbox tells only the link's text.
    let unresolved = match info.metadata {
        Some(_) => info.link.as_ref().map(|_| info.path.clone()),
        None => info.link.clone(),
    };
    Entry {
        name: Path::new(&info.path)
            .file_name()
            .unwrap_or_default()
            .display()
            .to_string(),
        r#type: kind.into(),
        size: info.bytes as i64,
        mode: info.target.as_ref().map_or(info.mode, |target| target.mode),
        permissions,
        modified_time: Some((UNIX_EPOCH + since_1970).into()),
        is_symlink: info.link.is_some(),
        symlink_target: info.target.map(|target| target.path).or(unresolved),
        metadata: info.metadata.unwrap_or_default(),
        path: info.path,
        owner: info.owner,
        group: info.group,
    }
}
