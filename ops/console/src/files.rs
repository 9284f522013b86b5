//! The files of the page. They hold no data of the cluster. `ops/console/run build` makes them.

use axum::Router;
use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;

use crate::guard::confine_page;

/// The path of the page. Its other files lie below it.
pub const PAGE_PATH: &str = "/console/";
const INDEX: &str = "index.html";

/// A file in `dist/`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageFile {
    pub(crate) name: &'static str,
    content_type: &'static str,
}

const FILES: [PageFile; 4] = [
    PageFile::new(INDEX, "text/html; charset=utf-8"),
    PageFile::new("console.js", "text/javascript; charset=utf-8"),
    PageFile::new("console.css", "text/css; charset=utf-8"),
    PageFile::new("icon.svg", "image/svg+xml"),
];

impl PageFile {
    const fn new(name: &'static str, content_type: &'static str) -> Self {
        Self { name, content_type }
    }

    /// Finds the file at the path of a request.
    pub(crate) fn find(path: &str) -> Option<Self> {
        FILES.into_iter().find(|file| file.path() == path)
    }

    fn path(self) -> String {
        let name = if self.name == INDEX { "" } else { self.name };
        format!("{PAGE_PATH}{name}")
    }

    pub(crate) fn respond(self, content: impl Into<Body>) -> Response {
        let body: Body = content.into();
        confine_page(([(CONTENT_TYPE, self.content_type)], body).into_response())
    }
}

/// Builds the routes of the embedded files.
pub fn serve_files() -> Router {
    // In the order of `FILES`. They are apart, so that only the daemon contains them.
    let contents = [
        include_str!("../dist/index.html"),
        include_str!("../dist/console.js"),
        include_str!("../dist/console.css"),
        include_str!("../dist/icon.svg"),
    ];
    let mut routes = Router::new().route("/console", get(async || Redirect::to(PAGE_PATH)));
    for (file, content) in FILES.into_iter().zip(contents) {
        routes = routes.route(
            &file.path(),
            get(move || async move { file.respond(content) }),
        );
    }
    routes
}
