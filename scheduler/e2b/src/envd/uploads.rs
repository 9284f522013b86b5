//! Uploads: `POST` of `/files`. Each is one turn, however many files it has.

use std::collections::BTreeMap;
use std::io;

use async_compression::tokio::bufread::GzipDecoder;
use axum::Json;
use axum::body::Body;
use axum::extract::Query;
use axum::http::HeaderMap;
use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use multer::Multipart;
use serde_json::{Value, json};
use tidepool_basics::tasks;
use tidepool_host_client::{Call, calls};
use tidepool_proto::Epoch;
use tidepool_proto::api::files::{FileInfo, FileQuery};
use tokio_util::io::{ReaderStream, StreamReader};

use crate::commit::{CommitGroup, commit_by_command};
use crate::envd::caller::{Caller, FileUrl};
use crate::envd::entries::convert_info;
use crate::error::{Code, Error, Result};
use crate::gateway::find_header;
use crate::host::generate_id;

/// An upload up to this size waits in memory, and is sent again if its sandbox's host dies.
const MAX_REPEATABLE: usize = 8 << 20;
/// How often it is sent at most, if restores keep undoing it.
const MAX_TRIES: usize = 10;
const PIECE_BYTES: usize = 64 << 10;
/// The parser of forms may hold a whole malformed one in memory. Raw uploads have no limit.
const MAX_FORM_BYTES: u64 = 1 << 30;
const MAX_FILES: usize = 100_000;
/// E2B's limits for one name of metadata, and for all of it with [`ENTRY_BYTES`] for each entry.
const MAX_NAME: usize = 246;
const MAX_METADATA: usize = 4096;
const ENTRY_BYTES: usize = 9;

type Content = BoxStream<'static, io::Result<Bytes>>;

/// The files of a request that are still to be read.
enum Source {
    Raw(Option<Content>),
    Form {
        form: Multipart<'static>,
        /// Python's httpx doubles them in file names. Browsers, Node.js and curl do not.
        escapes_backslashes: bool,
    },
}

struct NewFile {
    path: String,
    start: Bytes,
    /// `None` if `start` is the whole file.
    rest: Option<Content>,
}

struct Upload {
    caller: Caller,
    /// The path in the query. Without one, a form's files go to their own names.
    path: String,
    metadata: BTreeMap<String, String>,
    group: CommitGroup,
}

pub(super) async fn upload_files(
    caller: Caller,
    Query(url): Query<FileUrl>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Vec<Value>>> {
    let (metadata, source) = (read_metadata(&headers)?, open_source(&headers, body)?);
    let served = caller.serve(|caller| {
        let upload = Upload {
            group: CommitGroup::join(&caller.sandbox, "uploads"),
            caller,
            path: url.path,
            metadata,
        };
        upload.write_all(source)
    });
    // A task of its own commits the files even if the client disconnects.
    let written = tasks::spawn(served).await;
    let written = written.map_err(|e| Code::Failed.because(e))??;
    Ok(Json(written.into_iter().map(describe_written).collect()))
}

fn describe_written(info: FileInfo) -> Value {
    let entry = convert_info(info);
    let mut described = json!({"name": entry.name, "path": entry.path, "type": "file"});
    if !entry.metadata.is_empty() {
        described["metadata"] = json!(entry.metadata);
    }
    described
}

fn read_metadata(headers: &HeaderMap) -> Result<BTreeMap<String, String>> {
    let (mut metadata, mut bytes) = (BTreeMap::new(), 0);
    for (header, value) in headers {
        let Some(name) = header.as_str().strip_prefix("x-metadata-") else {
            continue;
        };
        bytes += ENTRY_BYTES + name.len() + value.len();
        let fits = (1..=MAX_NAME).contains(&name.len()) && bytes <= MAX_METADATA;
        let Some(value) = value.to_str().ok().filter(|_| fits) else {
            return Err(Error::invalid(format!(
                "invalid metadata {name:?}: use printable ASCII, 1 to {MAX_NAME} bytes for a name \
                 and {MAX_METADATA} in all"
            )));
        };
        metadata.insert(name.to_owned(), value.to_owned());
    }
    Ok(metadata)
}

fn open_source(headers: &HeaderMap, body: Body) -> Result<Source> {
    let content = body.into_data_stream().map_err(io::Error::other);
    let content = match find_header(headers, "Content-Encoding") {
        None | Some("identity") => content.boxed(),
        Some("gzip") => {
            let mut plain = GzipDecoder::new(StreamReader::new(content));
            plain.multiple_members(true);
            ReaderStream::with_capacity(plain, PIECE_BYTES).boxed()
        }
        Some(other) => return Err(Error::not_offered(format!("the encoding {other}"))),
    };
    let kind = find_header(headers, "Content-Type").unwrap_or("");
    let Ok(boundary) = multer::parse_boundary(kind) else {
        return Ok(Source::Raw(Some(content)));
    };
    let limit = multer::SizeLimit::new().whole_stream(MAX_FORM_BYTES);
    let limit = multer::Constraints::new().size_limit(limit);
    Ok(Source::Form {
        // Only the boundary tells the clients apart: all of those others begin theirs with dashes.
        escapes_backslashes: !boundary.starts_with('-'),
        form: Multipart::with_constraints(content, boundary, limit),
    })
}

impl Source {
    /// Reads the next file, as far as it fits into `room` bytes. An empty `path` means its name.
    async fn read_file(&mut self, path: &str, room: usize) -> Result<Option<NewFile>> {
        let (path, mut content) = match self {
            Self::Raw(content) => match content.take() {
                Some(content) => (path.to_owned(), content),
                None => return Ok(None),
            },
            Self::Form {
                form,
                escapes_backslashes,
            } => loop {
                let Some(field) = form.next_field().await.map_err(Error::invalid)? else {
                    return Ok(None);
                };
                let path = match (field.name(), path) {
                    (Some("file"), "") => {
                        unescape_name(field.file_name().unwrap_or_default(), *escapes_backslashes)
                    }
                    (Some("file"), path) => path.to_owned(),
                    _ => continue,
                };
                break (path, field.map_err(io::Error::other).boxed());
            },
        };
        let mut start = BytesMut::new();
        while start.len() <= room
            && let Some(piece) = content.try_next().await.map_err(Error::invalid)?
        {
            start.extend_from_slice(&piece);
        }
        Ok(Some(NewFile {
            path,
            rest: (start.len() > room).then_some(content),
            start: start.freeze(),
        }))
    }
}

/// Undoes the escapes of a file name in a form. No client escapes a `%` itself.
fn unescape_name(name: &str, escapes_backslashes: bool) -> String {
    let name = (name.replace("%22", "\"").replace("%0A", "\n")).replace("%0D", "\r");
    if escapes_backslashes {
        name.replace(r"\\", r"\")
    } else {
        name
    }
}

impl Upload {
    async fn write_all(self, mut source: Source) -> Result<Vec<FileInfo>> {
        let (mut held, mut room) = (Vec::new(), MAX_REPEATABLE);
        while let Some(file) = source.read_file(&self.path, room).await? {
            // Paths count too, so that empty files cannot fill the memory.
            room = room.saturating_sub(file.start.len() + file.path.len() + 64);
            if file.rest.is_some() || room == 0 {
                return self.write_once(held, file, source).await;
            }
            held.push((file.path, file.start));
        }
        self.write_repeatably(&held).await
    }

    async fn write_repeatably(&self, files: &[(String, Bytes)]) -> Result<Vec<FileInfo>> {
        match files {
            [] => return Ok(Vec::new()),
            // The write's own turn saves the requests for the epoch.
            [(path, content)] if self.group.is_alone() => {
                let call = self.build_call(path, content.clone(), false);
                return Ok(vec![self.check(self.caller.sandbox.ask(call).await?)?]);
            }
            _ => {}
        }
        for _ in 0..MAX_TRIES {
            let (epoch, mut written) = (self.read_epoch().await?, Vec::new());
            let outcome = self.write_held(files, &mut written).await;
            if self.commit(epoch, &written).await? {
                return outcome.map(|()| written);
            }
        }
        Err(describe_restore())
    }

    /// Writes an upload that is too large to be repeated. `next` follows the files in `held`.
    async fn write_once(
        &self,
        held: Vec<(String, Bytes)>,
        next: NewFile,
        mut source: Source,
    ) -> Result<Vec<FileInfo>> {
        let (epoch, mut written) = (self.read_epoch().await?, Vec::new());
        let outcome = async {
            self.write_held(&held, &mut written).await?;
            let mut next = Some(next);
            while let Some(NewFile { path, start, rest }) = next {
                if written.len() == MAX_FILES {
                    return Err(Error::invalid(format!(
                        "a form has at most {MAX_FILES} files"
                    )));
                }
                let call = self.build_call(&path, start.clone(), true);
                let host = &self.caller.sandbox.gateway.host;
                written.push(self.check(match rest {
                    Some(rest) => {
                        let whole = futures::stream::iter([Ok(start)]).chain(rest);
                        host.0.upload(&call, whole).await?
                    }
                    None => host.ask_once(&call).await?,
                })?);
                next = source.read_file(&self.path, PIECE_BYTES).await?;
            }
            Ok(())
        };
        let outcome = outcome.await;
        if !self.commit(epoch, &written).await? {
            return Err(describe_restore());
        }
        outcome.map(|()| written)
    }

    /// Writes files without a turn, until one fails.
    async fn write_held(
        &self,
        files: &[(String, Bytes)],
        written: &mut Vec<FileInfo>,
    ) -> Result<()> {
        for (path, content) in files {
            let call = self.build_call(path, content.clone(), true);
            written.push(self.check(self.caller.sandbox.ask(call).await?)?);
        }
        Ok(())
    }

    fn build_call(&self, path: &str, content: Bytes, defer: bool) -> Call<FileInfo> {
        let options = FileQuery {
            key: generate_id(),
            // Also if it is empty: a write replaces all metadata.
            metadata: Some(json!(self.metadata).to_string()),
            defer,
            ..FileQuery::default()
        };
        let query = self.caller.build_query(path, options);
        calls::write_file(&self.caller.sandbox.id, &query, content)
    }

    /// Fails if a written file lacks its metadata, because an older release has served the write.
    fn check(&self, written: FileInfo) -> Result<FileInfo> {
        if written.metadata.is_none() && !self.metadata.is_empty() {
            return Err(Error::not_offered(
                "file metadata in a sandbox of an older release",
            ));
        }
        Ok(written)
    }

    async fn read_epoch(&self) -> Result<Epoch> {
        self.caller.sandbox.wait_until_running().await?;
        Ok(self.caller.sandbox.read_info().await?.epoch)
    }

    /// Commits the files that were written since `epoch`. Returns false if a restore came between.
    async fn commit(&self, epoch: Epoch, written: &[FileInfo]) -> Result<bool> {
        let Some(last) = written.last() else {
            return Ok(true);
        };
        let turn = commit_by_command(&self.caller.sandbox, &last.path);
        self.group.commit(epoch, turn).await
    }
}

fn describe_restore() -> Error {
    Code::Unavailable.because("the sandbox was restored during the upload; repeat it")
}
