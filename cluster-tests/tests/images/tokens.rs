//! Pulls from a registry whose tokens serve one request each, and whose token service is busy.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use tidepool_cluster_tests::registry::{
    Fault, LOGIN, Registry, Request, build_layer, build_response, serve_http,
};

use super::pulls::{expect_failure, prepare_host, run_with_logins};

/// Stands before a registry. Its `/v2/` is open.
struct Gate {
    registry: Registry,
    token: u32,
    /// The next responses of the token service, from the last to the first.
    refusals: Vec<Vec<u8>>,
}

impl Gate {
    fn respond(&mut self, request: Request) -> Vec<u8> {
        if request.target.starts_with("/token") {
            return self
                .refusals
                .pop()
                .unwrap_or_else(|| self.issue_token(&request));
        }
        let has_token =
            request.headers.get("authorization") == Some(&format!("Bearer {}", self.token));
        if has_token || request.target == "/v2/" {
            self.token += 1;
            return self.registry.state().respond(request);
        }
        let realm = format!("realm=\"http://{}/token\"", request.headers["host"]);
        build_response(
            401,
            &format!("WWW-Authenticate: Bearer {realm},service=gate\r\n"),
            b"",
        )
    }

    fn issue_token(&self, request: &Request) -> Vec<u8> {
        let fields = format!("{}{}", request.target, request.body);
        let has_identity = request
            .body
            .contains("grant_type=refresh_token&refresh_token=a%2Bb");
        if fields.contains("service=gate&scope=repository%3Aapp%3Apull")
            && (has_identity || request.has_login())
        {
            let body = json!({"access_token": self.token.to_string()});
            return build_response(200, "", body.to_string().as_bytes());
        }
        build_response(400, "", b"invalid_grant")
    }
}

#[test]
fn pull_renews_its_token_with_either_kind_of_account_and_obeys_a_busy_token_service() {
    let registry = Registry::start();
    for tag in 1..=3 {
        let layer = build_layer(&format!("echo {tag} >version"));
        registry.put_image(&format!("app:{tag}"), &[&layer], json!({}));
    }
    registry.state().faults = vec![("manifests/3".into(), Fault::Flip)];
    let refusals = vec![
        build_response(503, "", b""),
        build_response(429, "Retry-After: 1\r\n", b""),
    ];
    let gate = Arc::new(Mutex::new(Gate {
        registry,
        token: 0,
        refusals,
    }));
    let shared = gate.clone();
    let addr = serve_http(move |request| shared.lock().unwrap().respond(request));
    let (mut host, dir) = (prepare_host(&[&addr]), tempfile::tempdir().unwrap());
    host.start();
    let pull = |tag: u32, account: Value| {
        let config = json!({"auths": {&addr: account}});
        std::fs::write(dir.path().join("config.json"), format!("\u{feff}{config}")).unwrap();
        run_with_logins(&host, dir.path(), &format!("image pull {addr}/app:{tag}"))
    };
    pull(1, json!({"identitytoken": "a+b"})).json();
    pull(2, json!({"identitytoken": "", "auth": LOGIN})).json();
    expect_failure(
        pull(3, json!({"identitytoken": "ended"})),
        1,
        "access is denied",
    );
    expect_failure(
        pull(3, json!({"auth": LOGIN})),
        1,
        "does not match its digest",
    );

    // A second request would succeed, so the failure shows that none was sent.
    let dates =
        "Date: Mon, 01 Jan 2001 00:00:00 GMT\r\nRetry-After: Mon, 01 Jan 2001 01:00:00 GMT\r\n";
    gate.lock().unwrap().refusals = vec![build_response(429, dates, b"")];
    expect_failure(pull(1, json!({"auth": LOGIN})), 12, "a pause of 3600 s");
}
