//! Lets web pages of any origin call the gateway, as E2B does. No request is admitted by a cookie,
//! so a page can do only what its keys and signatures allow.

use axum::extract::Request;
use axum::http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS,
    ACCESS_CONTROL_REQUEST_METHOD, VARY,
};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

pub(crate) async fn allow_all_origins(request: Request, next: Next) -> Response {
    let headers = request.headers();
    let is_preflight =
        request.method() == Method::OPTIONS && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD);
    let mut response = if is_preflight {
        let allowed = [
            (
                ACCESS_CONTROL_ALLOW_METHODS,
                "HEAD, GET, POST, PUT, PATCH, DELETE",
            ),
            (ACCESS_CONTROL_MAX_AGE, "7200"),
            (VARY, "Access-Control-Request-Headers"),
        ];
        // A `*` would not cover `Authorization`, in which the SDKs name the user.
        let asked = headers.get(ACCESS_CONTROL_REQUEST_HEADERS);
        let asked = asked.map(|names| [(ACCESS_CONTROL_ALLOW_HEADERS, names.clone())]);
        (StatusCode::NO_CONTENT, allowed, asked, ()).into_response()
    } else {
        next.run(request).await
    };
    for name in [ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS] {
        (response.headers_mut()).insert(name, HeaderValue::from_static("*"));
    }
    response
}
