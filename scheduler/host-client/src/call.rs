//! A request together with the way to read its result. The functions of [`crate::calls`] build one
//! in three steps: the route, its arguments, and the form of its response.

use std::fmt::{self, Display};
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tidepool_proto::SandboxId;
use tidepool_proto::api::SandboxInfo;

use crate::connection::{RequestBody, Tunnel, describe_break};
use crate::error::{ClientError, Result};
use crate::response::{self, Download, Events, OnProgress};

/// All characters but `@` and the unreserved ones of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'@');

const SANDBOXES: &str = "/v1/sandboxes/";

type Headers = &'static [(&'static str, &'static str)];
type Reader<T> = for<'a> fn(Response<Incoming>, OnProgress<'a>) -> BoxFuture<'a, Result<T>>;
type Filter<T> = Arc<dyn Fn(&mut T) + Send + Sync>;

/// A request whose result is a `T`. It can be sent any number of times.
pub struct Call<T> {
    pub(crate) route: Route,
    read: Reader<T>,
    filter: Option<Filter<T>>,
}

impl<T> Call<T> {
    /// Lets the client itself take parts out of the result.
    pub(crate) fn narrow(mut self, filter: impl Fn(&mut T) + Send + Sync + 'static) -> Self {
        self.filter = Some(Arc::new(filter));
        self
    }

    pub(crate) async fn read_result(
        &self,
        response: Response<Incoming>,
        on_progress: OnProgress<'_>,
    ) -> Result<T> {
        let mut result = (self.read)(response, on_progress).await?;
        if let Some(filter) = &self.filter {
            filter(&mut result);
        }
        Ok(result)
    }

    /// Splits the target of a request for a part of one sandbox: after the sandbox's name.
    fn split_at_sandbox(&self) -> Option<(&str, &str)> {
        let target = &self.route.target;
        let name_len = target.strip_prefix(SANDBOXES)?.find(['/', '?'])?;
        Some(target.split_at(SANDBOXES.len() + name_len))
    }

    /// Returns the call that shows the sandbox of this call, if it concerns one.
    pub(crate) fn show_own_sandbox(&self) -> Option<Call<SandboxInfo>> {
        Some(Route::get_target(self.split_at_sandbox()?.0).document())
    }

    /// Returns the same call with an id in the place of the sandbox's name.
    pub(crate) fn with_sandbox_id(&self, id: SandboxId) -> Option<Self> {
        let route = Route {
            method: self.route.method.clone(),
            target: format!("{SANDBOXES}{id}{}", self.split_at_sandbox()?.1),
            headers: self.route.headers,
            body: self.route.body.clone(),
        };
        Some(Self {
            route,
            read: self.read,
            filter: self.filter.clone(),
        })
    }
}

impl<T> Display for Call<T> {
    /// Shows the method, the path and the query.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.route.fmt(f)
    }
}

/// A request without its result.
pub(crate) struct Route {
    method: Method,
    /// The path and the query.
    target: String,
    headers: Headers,
    pub(crate) body: Bytes,
}

impl Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.target)
    }
}

impl Route {
    /// Begins a request for the path with these segments below `/v1`.
    pub(crate) fn new(method: Method, segments: &[&str]) -> Self {
        let mut target = String::from("/v1");
        for segment in segments {
            target.push('/');
            // Servers would resolve `.` and `..` as a relative path.
            let is_dots = segment.bytes().all(|b| b == b'.');
            let encoded = if is_dots { NON_ALPHANUMERIC } else { ENCODED };
            target.extend(utf8_percent_encode(segment, encoded));
        }
        Self {
            method,
            target,
            headers: &[],
            body: Bytes::new(),
        }
    }

    /// Begins a request that reads a whole path, which is encoded already.
    pub(crate) fn get_target(target: &str) -> Self {
        Self {
            target: target.into(),
            ..Self::new(Method::GET, &[])
        }
    }

    pub(crate) fn query(mut self, query: &impl Serialize) -> Self {
        let query = serde_urlencoded::to_string(query).expect("a query is flat");
        // A query may hold `@` as it is, and `@3` reads better in a log.
        self.target = format!("{}?{}", self.target, query.replace("%40", "@"));
        self
    }

    pub(crate) fn json(self, body: &impl Serialize) -> Self {
        let body = serde_json::to_vec(body).expect("a request has only text keys");
        Self {
            headers: &[("content-type", "application/json")],
            body: body.into(),
            ..self
        }
    }

    pub(crate) fn bytes(self, body: Bytes) -> Self {
        Self {
            headers: &[("content-type", "application/octet-stream")],
            body,
            ..self
        }
    }

    pub(crate) fn build_request(&self, body: RequestBody) -> Result<Request<RequestBody>> {
        let mut request = Request::builder().method(&self.method).uri(&self.target);
        for (name, value) in self.headers {
            request = request.header(*name, *value);
        }
        request.body(body).map_err(|e| {
            let reason = format!("cannot build a request of {} bytes: {e}", self.target.len());
            ClientError::Unsendable(reason)
        })
    }

    pub(crate) fn read_by<T>(self, read: Reader<T>) -> Call<T> {
        Call {
            route: self,
            read,
            filter: None,
        }
    }

    /// The response is one JSON document.
    pub(crate) fn document<T: DeserializeOwned + 'static>(self) -> Call<T> {
        self.read_by(|response, _| response::read_document(response).boxed())
    }

    /// The response is a list that grows with the cluster.
    pub(crate) fn list<T: DeserializeOwned + 'static>(self) -> Call<Vec<T>> {
        self.read_by(|response, _| response::read_list(response).boxed())
    }

    /// The response is a document without meaning.
    pub(crate) fn done(self) -> Call<()> {
        self.read_by(|response, _| {
            let read = response::read_document::<IgnoredAny>(response);
            read.map(|document| document.map(drop)).boxed()
        })
    }

    /// The response is lines of progress, and then the result.
    pub(crate) fn work<T: DeserializeOwned + Send + 'static>(self) -> Call<T> {
        self.read_by(|response, on_progress| response::read_result(response, on_progress).boxed())
    }

    /// The response is lines that the caller reads.
    pub(crate) fn events<T: DeserializeOwned + 'static>(self) -> Call<Events<T>> {
        self.read_by(|response, _| {
            async { Ok(Events::new(response::stream_bytes(response))) }.boxed()
        })
    }

    pub(crate) fn text(self) -> Call<String> {
        self.read_by(|response, _| response::read_text(response).boxed())
    }

    pub(crate) fn download(self) -> Call<Download> {
        self.read_by(|response, _| async { Ok(response::stream_bytes(response)) }.boxed())
    }

    /// The connection becomes a TCP stream.
    pub(crate) fn tunnel(mut self) -> Call<Tunnel> {
        self.headers = &[("connection", "upgrade"), ("upgrade", "tcp")];
        self.read_by(|response, _| {
            let upgraded = hyper::upgrade::on(response);
            upgraded
                .map(|stream| stream.map(TokioIo::new).map_err(|e| describe_break(&e)))
                .boxed()
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::calls;

    #[test]
    fn name_with_slashes_or_dots_stays_one_path_segment() {
        let shown = |name| calls::show_sandbox(name).to_string();
        assert_eq!(shown("../x?y=1#z"), "GET /v1/sandboxes/..%2Fx%3Fy%3D1%23z");
        assert_eq!(shown(".."), "GET /v1/sandboxes/%2E%2E");
        assert_eq!(
            calls::show_checkpoint("web", "@3").to_string(),
            "GET /v1/sandboxes/web/checkpoints/@3"
        );
        assert_eq!(
            calls::compare_checkpoints("web", "a b&c%40", Some("@1")).to_string(),
            "GET /v1/sandboxes/web/diff?from=a+b%26c%2540&to=@1"
        );
    }
}
