//! Downloads: `GET` and `HEAD` of `/files`.

use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::body::Body;
use axum::extract::Query;
use axum::http::header::{self, HeaderName, HeaderValue};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, TryStreamExt};
use http_range_header::parse_range_header;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tidepool_host_client::{Download, calls};
use tidepool_proto::api::files::{FileInfo, FileKind, FileQuery};
use tokio::io::AsyncReadExt;
use tokio_util::io::{ReaderStream, StreamReader};

use crate::envd::caller::{Caller, FileUrl};
use crate::envd::entries::read_info;
use crate::error::{Code, Error, Result};
use crate::gateway::find_header;

const PIECE_BYTES: usize = 64 << 10;
/// A file without a known extension is text if so many bytes at its start are.
const SNIFFED_BYTES: usize = 512;
/// The last time that a header can hold: the end of the year 9999.
const MAX_TIME_S: i64 = 253_402_300_799;

pub(super) async fn download_file(
    caller: Caller,
    Query(url): Query<FileUrl>,
    method: Method,
    headers: HeaderMap,
) -> Result<Response> {
    let path = url.path.clone();
    // The SDKs need only the bytes, and get them with one request to the sandbox.
    let is_of_sdk = url.signature.is_none()
        && method == Method::GET
        && !headers.contains_key(header::RANGE)
        && !headers.contains_key(header::IF_MODIFIED_SINCE);
    let served = caller.serve(|caller| async move {
        if is_of_sdk {
            serve_whole(&caller, &url.path).await
        } else {
            serve_described(&caller, &url.path, &headers).await
        }
    });
    let missing = |e: Error| e.lead(Code::NotFound, format!("path '{path}' does not exist"));
    served.await.map_err(missing)
}

async fn serve_whole(caller: &Caller, path: &str) -> Result<Response> {
    let (content, start) = peek(read_content(caller, path, None).await?).await?;
    Ok((describe_content(path, &start), Body::from_stream(content)).into_response())
}

/// Serves a file with its length and its time, or the part of it that the request asks for.
async fn serve_described(caller: &Caller, path: &str, request: &HeaderMap) -> Result<Response> {
    let mut info = read_info(caller, path).await?;
    if let Some(target) = &info.target {
        info = read_info(caller, &target.path).await?;
    }
    if info.kind == FileKind::Directory {
        return Err(Error::invalid(format!(
            "path '{}' is a directory",
            info.path
        )));
    }
    // Files of the kernel have contents, but no length. An older sandbox tells only a link's own.
    if info.bytes == 0 || info.link.is_some() {
        return serve_whole(caller, path).await;
    }
    let seconds = (info.modified_ms / 1000).clamp(0, MAX_TIME_S);
    let modified = UNIX_EPOCH + Duration::from_secs(seconds as u64);
    if read_date(request, "If-Modified-Since").is_some_and(|since| modified <= since) {
        return Ok(StatusCode::NOT_MODIFIED.into_response());
    }
    let part = choose_part(request, &info, modified);
    let range = part.clone().unwrap_or(0..info.bytes);
    if range.is_empty() {
        let whole = [(header::CONTENT_RANGE, format!("bytes */{}", info.bytes))];
        return Ok((StatusCode::RANGE_NOT_SATISFIABLE, whole).into_response());
    }
    let offset = Some(range.start).filter(|start| *start > 0);
    let (content, start) = peek(read_content(caller, path, offset).await?).await?;
    let length = range.end - range.start;
    let content = StreamReader::new(content).take(length);
    let facts = [
        (header::ACCEPT_RANGES, "bytes".to_owned()),
        (header::CONTENT_LENGTH, length.to_string()),
        (header::LAST_MODIFIED, httpdate::fmt_http_date(modified)),
    ];
    let position = part.map(|Range { start, end }| {
        let text = format!("bytes {start}-{}/{}", end - 1, info.bytes);
        [(header::CONTENT_RANGE, text)]
    });
    let status = match position {
        Some(_) => StatusCode::PARTIAL_CONTENT,
        None => StatusCode::OK,
    };
    let body = Body::from_stream(ReaderStream::with_capacity(content, PIECE_BYTES));
    Ok((
        status,
        describe_content(path, &start),
        facts,
        position,
        body,
    )
        .into_response())
}

/// Returns the bytes that a request asks for: `None` for all, and an empty range if the file has
/// none of them. HTTP lets a server send the whole file instead of a part.
fn choose_part(request: &HeaderMap, info: &FileInfo, modified: SystemTime) -> Option<Range<u64>> {
    let asked = parse_range_header(find_header(request, "Range")?).ok()?;
    let is_outdated =
        request.contains_key(header::IF_RANGE) && read_date(request, "If-Range") != Some(modified);
    // Without `metadata`, the sandbox's init is too old to read from an offset.
    if is_outdated || info.metadata.is_none() || asked.len() != 1 {
        return None;
    }
    match asked.validate(info.bytes) {
        Ok(ranges) => ranges.first().map(|range| *range.start()..*range.end() + 1),
        Err(_) => Some(0..0),
    }
}

fn read_date(headers: &HeaderMap, name: &str) -> Option<SystemTime> {
    httpdate::parse_http_date(find_header(headers, name)?).ok()
}

async fn read_content(caller: &Caller, path: &str, offset: Option<u64>) -> Result<Download> {
    let options = FileQuery {
        offset,
        ..FileQuery::default()
    };
    let call = calls::read_file(&caller.sandbox.id, &caller.build_query(path, options));
    caller.sandbox.ask(call).await.map_err(|e| {
        if e.errno == Some(libc::EISDIR) {
            return e.lead(Code::Invalid, format!("path '{path}' is a directory"));
        }
        e
    })
}

/// Returns a download as it was, and a copy of its first bytes.
async fn peek(mut content: Download) -> Result<(Download, Vec<u8>)> {
    let first = content.try_next().await;
    let first = (first.map_err(|e| Code::Unavailable.because(e))?).unwrap_or_default();
    let start = first[..first.len().min(SNIFFED_BYTES)].to_vec();
    Ok((
        futures::stream::iter([Ok(first)]).chain(content).boxed(),
        start,
    ))
}

/// Builds the headers with the type and the name of a file.
fn describe_content(path: &str, start: &[u8]) -> HeaderMap {
    // The last character may be cut.
    let is_utf8 = std::str::from_utf8(start).map_or_else(|e| e.error_len().is_none(), |_| true);
    let kind = match mime_guess::from_path(path).first_raw() {
        Some(kind) => kind,
        None if is_utf8 && !start.contains(&0) => "text/plain",
        None => "application/octet-stream",
    };
    let charset = if kind.starts_with("text/") {
        "; charset=utf-8"
    } else {
        ""
    };
    let name = Path::new(path)
        .file_name()
        .unwrap_or_default()
        .to_string_lossy();
    let is_token = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
    let name = if name.bytes().all(is_token) {
        format!("filename={name}")
    } else {
        format!(
            "filename*=utf-8''{}",
            utf8_percent_encode(&name, NON_ALPHANUMERIC)
        )
    };
    let mut headers: Vec<(HeaderName, String)> = vec![
        (header::CONTENT_TYPE, format!("{kind}{charset}")),
        (header::CONTENT_DISPOSITION, format!("inline; {name}")),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".into()),
    ];
    if kind.ends_with("html") || kind.ends_with("xml") {
        // The files of all sandboxes may come from one origin, which their scripts must not share.
        headers.push((
            header::CONTENT_SECURITY_POLICY,
            "sandbox allow-scripts".into(),
        ));
    }
    let encode =
        |(name, text): (HeaderName, String)| Some((name, HeaderValue::try_from(text).ok()?));
    headers.into_iter().filter_map(encode).collect()
}
