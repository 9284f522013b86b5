//! Downloads and uploads: `GET` and `POST` of `/files`.

use std::io;

use async_compression::tokio::bufread::GzipDecoder;
use axum::Json;
use axum::body::Body;
use axum::extract::Query;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::api::files::FileQuery;
use tokio_util::io::{ReaderStream, StreamReader};

use crate::envd::caller::{Caller, FileUrl};
use crate::envd::entries::convert_info;
use crate::error::{Error, Result};
use crate::gateway::find_header;
use crate::host::generate_id;

/// A file up to this size waits in memory, and is sent again if its sandbox's host dies.
const MAX_REPEATABLE: usize = 8 << 20;
const PIECE_BYTES: usize = 64 << 10;
/// The parser of forms may hold a whole malformed one in memory. Raw uploads have no limit.
const MAX_FORM_BYTES: u64 = 1 << 30;

type Content = BoxStream<'static, io::Result<Bytes>>;

pub(super) async fn download_file(caller: Caller, Query(url): Query<FileUrl>) -> Result<Response> {
    let query = caller.build_query(&url.path, FileQuery::default());
    let call = calls::read_file(&caller.sandbox.id, &query);
    let content = Body::from_stream(caller.sandbox.ask(call).await?);
    Ok(([(CONTENT_TYPE, "application/octet-stream")], content).into_response())
}

/// Writes an upload to the query's `path`. Without a `path`, a form's files go to their own names.
pub(super) async fn upload_files(
    caller: Caller,
    Query(url): Query<FileUrl>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Vec<Value>>> {
    let content = body.into_data_stream().map_err(io::Error::other);
    let content = match find_header(&headers, "Content-Encoding") {
        None | Some("identity") => content.boxed(),
        Some("gzip") => {
            let mut plain = GzipDecoder::new(StreamReader::new(content));
            plain.multiple_members(true);
            ReaderStream::with_capacity(plain, PIECE_BYTES).boxed()
        }
        Some(other) => return Err(Error::not_offered(format!("the encoding {other}"))),
    };
    let Ok(boundary) = multer::parse_boundary(find_header(&headers, "Content-Type").unwrap_or(""))
    else {
        return Ok(Json(vec![write_file(&caller, &url.path, content).await?]));
    };
    let limit = multer::SizeLimit::new().whole_stream(MAX_FORM_BYTES);
    let limit = multer::Constraints::new().size_limit(limit);
    let mut form = multer::Multipart::with_constraints(content, boundary, limit);
    let mut written = Vec::new();
    while let Some(field) = form.next_field().await.map_err(Error::invalid)? {
        let path = match (field.name(), url.path.as_str()) {
            (Some("file"), "") => unescape_name(field.file_name().unwrap_or_default()),
            (Some("file"), path) => path.to_owned(),
            _ => continue,
        };
        written.push(write_file(&caller, &path, field.map_err(io::Error::other).boxed()).await?);
    }
    Ok(Json(written))
}

/// Undoes the escapes of a file name in a form.
fn unescape_name(name: &str) -> String {
    name.replace(r"\\", r"\").replace("%22", "\"")
}

async fn write_file(caller: &Caller, path: &str, mut content: Content) -> Result<Value> {
    let mut start = BytesMut::new();
    while start.len() <= MAX_REPEATABLE
        && let Some(piece) = content.try_next().await.map_err(Error::invalid)?
    {
        start.extend_from_slice(&piece);
    }
    let options = FileQuery {
        key: generate_id(),
        ..FileQuery::default()
    };
    let (sandbox, start) = (&caller.sandbox, start.freeze());
    let query = caller.build_query(path, options);
    let call = calls::write_file(&sandbox.id, &query, start.clone());
    let entry = convert_info(if start.len() <= MAX_REPEATABLE {
        sandbox.ask(call).await?
    } else {
        sandbox.wait_until_running().await?;
        let whole = futures::stream::iter([Ok(start)]).chain(content);
        sandbox.gateway.host.0.upload(&call, whole).await?
    });
    Ok(json!({"name": entry.name, "path": entry.path, "type": "file"}))
}
