//! File requests, from `api/inside.rs`. A tool inside the sandbox carries them out: see
//! `docs/design/96-files.md`.

use std::sync::Arc;

use axum::body::{Body, HttpBody};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt;
use futures::future::OptionFuture;
use serde::de::DeserializeOwned;
use tidepool_basics::tasks;
use tidepool_proto::api::files::*;
use tidepool_proto::api::{ExecEvent, ExecRequest};
use tidepool_proto::turn::{ExitStatus, TurnRecord};
use tidepool_proto::turn_notes::TurnNote;
use tidepool_proto::{ErrorKind, ErrorReason};
use tidepool_runtime::ExitStatus as JobStatus;
use tokio::sync::mpsc;

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::key::checked_key;
use crate::operations::exec::{check_request, run_exec};
use crate::operations::replays::note_replayed_change;
use crate::operations::uploads::{ToolInput, describe_broken_upload, send_content};
use crate::progress::QUEUED_EVENTS;
use crate::sandbox::commands::MAX_COMMAND;
use crate::sandbox::file_job::{FileJob, FileResult, ToolSetup, are_anchored, check_exit};
use crate::sandbox::guard::TurnGuard;
use crate::sandbox::{Sandbox, shorten};
use crate::turn::command::FinishedCommand;

/// The most bytes of a list of files.
const MAX_DOCUMENT: usize = 48 << 20;
/// Uploads up to this size are buffered in memory and written one at a time.
const SMALL_FILE: usize = 1 << 20;

/// The most paths of a listing that are checked one by one for unsaved changes.
const MAX_SHOWN_PATHS: usize = 1000;

/// The files of one sandbox, as one user sees them.
#[derive(Clone)]
pub(crate) struct Files {
    host: Arc<Host>,
    sandbox: Arc<Sandbox>,
    user: Option<String>,
    /// See [`FileQuery::as_root`].
    as_root: bool,
    /// The checked name of a group's service.
    service: Option<String>,
}

/// The result of a change.
pub(crate) struct Changed<T> {
    pub(crate) file: T,
    /// An earlier request with the same key has made the change.
    pub(crate) is_replayed: bool,
}

impl<T> Changed<T> {
    fn new(file: T, is_replayed: bool) -> Self {
        Self { file, is_replayed }
    }
}

impl Files {
    pub(crate) fn new(
        host: Arc<Host>,
        which: &SandboxRef,
        user: Option<String>,
        as_root: bool,
        service: Option<&str>,
    ) -> Result<Self> {
        let sandbox = host.sandboxes.find(which)?;
        Ok(Self {
            service: sandbox.record.name_service(service)?,
            host,
            sandbox,
            user,
            as_root,
        })
    }

    pub(crate) async fn describe_path(&self, path: &str) -> FileResult<FileInfo> {
        let described = read_document(self.start_tool(&["stat", path]).await?).await;
        self.note_shown(Some(vec![path.to_owned()])).await;
        described
    }

    pub(crate) async fn list_dir(&self, query: &FileQuery) -> FileResult<Vec<FileInfo>> {
        let depth = query.depth.unwrap_or(1).to_string();
        let job = self.start_tool(&["list", &query.path, &depth]).await?;
        let listed = read_document::<Vec<FileInfo>>(job).await;
        let entries = listed.iter().flatten().map(|entry| &entry.path);
        let paths = Vec::from_iter(entries.chain([&query.path]).cloned());
        self.note_shown(Some(paths).filter(|paths| paths.len() <= MAX_SHOWN_PATHS))
            .await;
        listed
    }

    /// Keeps a failover from taking back unnoticed what the client is about to see. A missing file
    /// counts too. Without `paths`, that may be any file.
    async fn note_shown(&self, paths: Option<Vec<String>>) {
        let service = self.service.as_deref();
        self.sandbox
            .note_shown_files(&self.host, service, paths)
            .await;
    }

    /// Waits for the first output, so that most failures get an HTTP status. A later failure cuts
    /// the response off. A file may change until the end, and each piece of a watch is a change.
    async fn stream_output(
        &self,
        mut job: FileJob,
        paths: Option<Vec<String>>,
        is_watch: bool,
    ) -> FileResult<Body> {
        let first = job.read_piece().await;
        if !is_watch {
            self.note_shown(paths.clone()).await;
        }
        let Some(first) = first? else {
            return Ok(Body::empty());
        };
        let reading = (job, self.clone(), paths);
        let rest = futures::stream::try_unfold(reading, move |mut reading| async move {
            let (job, files, paths) = &mut reading;
            let piece = job.read_piece().await.map_err(|e| {
                tracing::info!(error = e.message, "a download broke off");
                e.message
            })?;
            if is_watch || piece.is_none() {
                files.note_shown(paths.clone()).await;
            }
            Ok::<_, String>(piece.map(|piece| (piece, reading)))
        });
        Ok(Body::from_stream(
            futures::stream::iter([Ok(first)]).chain(rest),
        ))
    }

    pub(crate) async fn read_content(&self, query: &FileQuery) -> FileResult<Body> {
        let operation = if query.archive { "pack" } else { "read" };
        let offset = query.offset.filter(|offset| *offset > 0);
        if offset.is_some() && (query.archive || !self.has_flags().await?) {
            let text = "an offset needs a single file, in a sandbox that this release has started";
            return Err(HostError::invalid(text).into());
        }
        let setup = self.set_up_tool(offset.map(|n| format!("--offset={n}")));
        let job = FileJob::start(&self.sandbox, &[operation, &query.path], setup.await?).await?;
        let paths = (!query.archive).then(|| vec![query.path.clone()]);
        self.stream_output(job, paths, false).await
    }

    pub(crate) async fn watch_dir(&self, query: &FileQuery) -> FileResult<Body> {
        let mut arguments = vec!["watch", &query.path];
        arguments.extend(query.recursive.then_some("recursive"));
        self.stream_output(self.start_tool(&arguments).await?, None, true)
            .await
    }

    /// Writes a file or unpacks an archive, as one turn.
    pub(crate) async fn write_content(
        &self,
        query: &FileQuery,
        mut content: Body,
    ) -> FileResult<Changed<FileInfo>> {
        if query.archive && (self.as_root || query.metadata.is_some()) {
            return Err(HostError::invalid("an archive takes neither as_root nor metadata").into());
        }
        // Small writes go one by one, which is faster: no turn has to dump the running file tool of
        // another write.
        let is_small = (content.size_hint().upper()).is_some_and(|own| own <= SMALL_FILE as u64);
        if is_small {
            content = axum::body::to_bytes(content, SMALL_FILE)
                .await
                .map_err(describe_broken_upload)?
                .into();
        }
        let operation = if query.archive { "unpack" } else { "write" };
        let place = self.service.as_ref().map(|service| format!("[{service}] "));
        let description = format!("{}({operation} {})", place.unwrap_or_default(), query.path);
        let description = shorten(&description, MAX_COMMAND);
        let mut turn =
            FinishedCommand::of_command(checked_key(query.key.clone(), "write")?, description);
        let claim = match query.defer {
            true => None,
            false => Some(Arc::new(self.sandbox.keyed_writes.claim(&turn.key).await)),
        };
        let alone = match is_small {
            true => Some(self.sandbox.lock_small_writes().await),
            false => None,
        };
        if !query.defer
            && let Some(first) = self.find_committed(&turn).await?
        {
            drop(claim);
            // A repeated request writes nothing. `None` discards the upload.
            let digest = send_content(content, None, query).await?;
            return self.replay_write(&first, digest, &query.path).await;
        }
        let mode = query.mode.map(|mode| mode.to_string());
        let mut arguments = vec![operation, &query.path];
        arguments.extend(mode.as_deref().filter(|_| !query.archive));
        let metadata = query.metadata.as_ref();
        let setup = self.set_up_tool(metadata.map(|json| format!("--metadata={json}")));
        let mut job = FileJob::start(&self.sandbox, &arguments, setup.await?).await?;
        job.claim.clone_from(&claim);
        let copy = job.copy.clone();
        // Finding the pipe costs more than a small file saves.
        let pipe = match alone {
            None => job.open_pipe(self.service.as_deref()).await,
            Some(_) => None,
        };
        let control = job.control();
        let sent = send_content(content, Some(ToolInput { control, pipe }), query);
        // The `Ok` delays a failure of the tool until the upload ends: clients read no answer
        // before that.
        let ended = async {
            let successor = OptionFuture::from(claim.as_ref().map(|own| own.wait_for_successor()));
            let written = tokio::select! {
                biased;
                written = read_document(job) => Some(written),
                Some(()) = successor => None,
            };
            Ok(written.map(move |written| written.map(|file| (file, claim))))
        };
        let (digest, ended) = tokio::try_join!(sent, ended)?;
        let Some(ended) = ended else {
            drop(alone);
            return self.follow_successor(&turn, digest, &query.path).await;
        };
        let (written, _claim) = ended?;
        if query.defer {
            return Ok(Changed::new(written, false));
        }

        let TurnGuard { state, boundary } = &mut self.sandbox.begin_turn().await;
        self.sandbox.running_as(&copy, state)?;
        // The same request may have come twice.
        if let Some(first) = self.find_committed(&turn).await? {
            check_content(&first, digest.as_deref())?;
            return Ok(Changed::new(written, false));
        }
        turn.content = digest;
        self.sandbox
            .turns(&self.host)
            .end_turn(state, turn, Some(boundary))
            .await?;
        Ok(Changed::new(written, false))
    }

    /// Answers an upload whose place a later request with its key has taken.
    async fn follow_successor(
        &self,
        turn: &FinishedCommand,
        digest: Option<String>,
        path: &str,
    ) -> FileResult<Changed<FileInfo>> {
        self.sandbox.keyed_writes.wait_for_claims(&turn.key).await;
        let first = self.find_committed(turn).await?.ok_or_else(|| {
            let text = "a later upload with the same key has ended this upload, and has failed";
            HostError::unavailable(ErrorReason::Interrupted, text)
        })?;
        self.replay_write(&first, digest, path).await
    }

    async fn replay_write(
        &self,
        first: &TurnRecord,
        digest: Option<String>,
        path: &str,
    ) -> FileResult<Changed<FileInfo>> {
        check_content(first, digest.as_deref())?;
        note_replayed_change(&self.host, &self.sandbox, first).await?;
        Ok(Changed::new(self.describe_written(path).await?, true))
    }

    /// Describes the file of a repeated write as it is now. Later commands may have removed it.
    async fn describe_written(&self, path: &str) -> FileResult<FileInfo> {
        match self.describe_path(path).await {
            Err(e) if e.errno.is_some() => Ok(FileInfo {
                path: path.to_owned(),
                kind: FileKind::Other,
                bytes: 0,
                mode: 0,
                owner: String::new(),
                group: String::new(),
                modified_ms: 0,
                link: None,
                target: None,
                metadata: None,
            }),
            described => described,
        }
    }

    async fn find_committed(&self, turn: &FinishedCommand) -> Result<Option<TurnRecord>> {
        match self
            .host
            .store
            .find_turn(self.sandbox.id, &turn.key)
            .await?
        {
            Some(other) if other.record.command != turn.command => {
                let (key, command) = (&turn.key, other.record.command);
                Err(HostError::conflict(format!(
                    "key {key} belongs to {command:?}; choose another"
                )))
            }
            found => Ok(found.map(|first| first.record)),
        }
    }

    /// Makes a change as an exec, which runs only once for its key: a repetition would fail or do
    /// harm.
    pub(crate) async fn apply_change(
        self,
        change: &FileChange,
        key: String,
    ) -> FileResult<Changed<Option<FileInfo>>> {
        let arguments: Vec<&str> = match change {
            FileChange::MakeDir { path } => vec!["mkdir", path],
            FileChange::Move { path, to } => vec!["move", path, to],
            FileChange::Remove { path } => vec!["remove", path],
        };
        let setup = self.set_up_tool(None).await?;
        let request = check_request(ExecRequest {
            argv: setup.build_argv(&arguments),
            env: setup.env,
            user: setup.user,
            service: setup.service,
            key,
            ..ExecRequest::default()
        })?;
        // Earlier releases have journaled their keys without a directory, so that form comes first.
        let in_root = ExecRequest {
            cwd: Some("/".into()),
            ..request.clone()
        };
        // The tool did not start: its directory is gone, or its key has run in the root before.
        let needs_root = |e: &FileError| {
            let is_repeated = e.kind == ErrorKind::Conflict && e.reason.is_none();
            e.errno.is_none() && (is_repeated || e.kind == ErrorKind::Invalid)
        };
        match self.run_change(request).await {
            Err(e) if needs_root(&e) && are_anchored(&arguments[1..]) => {
                self.run_change(in_root).await
            }
            changed => changed,
        }
    }

    async fn run_change(&self, request: ExecRequest) -> FileResult<Changed<Option<FileInfo>>> {
        let (tx, mut events) = mpsc::channel(QUEUED_EVENTS);
        tasks::spawn(run_exec(
            self.host.clone(),
            self.sandbox.clone(),
            request,
            tx,
        ));
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let mut is_replayed = false;
        let decode = |data| STANDARD.decode(data).expect("this daemon has encoded it");
        let status = loop {
            match events
                .recv()
                .await
                .expect("an exec ends with an exit or an error")
            {
                ExecEvent::Started { replayed, .. } => is_replayed = replayed,
                ExecEvent::Stdout { data, .. } => append_output(&mut stdout, &decode(data))?,
                ExecEvent::Stderr { data, .. } => append_output(&mut stderr, &decode(data))?,
                ExecEvent::Error { error } => return Err(HostError::from(error).into()),
                ExecEvent::Exit { status, .. } => break status,
            }
        };
        let status = match status {
            ExitStatus::Signal(signal) => JobStatus::Signal(signal.into()),
            other => JobStatus::Code(other.shell_code().into()),
        };
        check_exit(status, &stderr)?;
        Ok(Changed::new(parse_document(&stdout)?, is_replayed))
    }

    async fn start_tool(&self, arguments: &[&str]) -> FileResult<FileJob> {
        FileJob::start(&self.sandbox, arguments, self.set_up_tool(None).await?).await
    }

    /// Chooses the tool's user and flags. The tool of an older release gets no flags, and runs as
    /// the request's user.
    async fn set_up_tool(&self, flag: Option<String>) -> FileResult<ToolSetup> {
        let mut setup = ToolSetup {
            user: self.user.clone(),
            service: self.service.clone(),
            ..ToolSetup::default()
        };
        let needs_flags = self.as_root || flag.is_some();
        if !needs_flags || !self.has_flags().await? {
            return Ok(setup);
        }
        setup.flags.extend(flag);
        if self.as_root {
            let (user, env) = self.sandbox.record.find_defaults(self.service.as_deref())?;
            let default = if user.is_empty() { "0" } else { user };
            let owner = setup.user.replace("0".into());
            (setup.flags).push(format!("--for={}", owner.as_deref().unwrap_or(default)));
            // Init would fill in root's home. With an empty one, the tool takes the owner's.
            if !env.iter().any(|var| var.starts_with("HOME=")) {
                setup.env.push("HOME=".into());
            }
        }
        Ok(setup)
    }

    /// Returns whether the sandbox's tool knows flags. It is part of the sandbox's init.
    async fn has_flags(&self) -> FileResult<bool> {
        let mut state = self.sandbox.lock_turn_state().await;
        let init = &self.sandbox.active_here(&mut state)?.local.spec.init;
        if init.as_deref() == Some(self.host.backends.resources.init_digest()) {
            return Ok(true);
        }
        drop(state);
        let trial = ToolSetup {
            flags: vec!["--offset=0".into()],
            ..ToolSetup::default()
        };
        let job = FileJob::start(&self.sandbox, &["stat", "/"], trial).await?;
        match read_document::<FileInfo>(job).await {
            Err(e) if e.errno == Some(libc::EINVAL) => Ok(false),
            tried => tried.map(|_| true),
        }
    }
}

/// Refuses a repeated write with other content. The turns of releases before 0.6 have no digest.
fn check_content(first: &TurnRecord, digest: Option<&str>) -> Result<()> {
    let mut notes = first.evidence.iter_notes();
    if notes.any(|note| matches!(note, TurnNote::Content(own) if Some(own.as_str()) != digest)) {
        return Err(HostError::conflict(format!(
            "key {} belongs to turn {}, which wrote other content or another mode; choose another \
             key",
            first.key, first.turn
        )));
    }
    Ok(())
}

async fn read_document<T: DeserializeOwned>(mut job: FileJob) -> FileResult<T> {
    let mut document = Vec::new();
    while let Some(piece) = job.read_piece().await? {
        append_output(&mut document, &piece)?;
    }
    parse_document(&document)
}

fn append_output(output: &mut Vec<u8>, piece: &[u8]) -> Result<()> {
    if output.len() + piece.len() > MAX_DOCUMENT {
        let text = format!("the answer has over {MAX_DOCUMENT} bytes; ask for fewer files");
        return Err(HostError::invalid(text));
    }
    output.extend_from_slice(piece);
    Ok(())
}

fn parse_document<T: DeserializeOwned>(document: &[u8]) -> FileResult<T> {
    serde_json::from_slice(document)
        .map_err(|e| HostError::failed(format!("the sandbox gave an invalid answer: {e}")).into())
}
