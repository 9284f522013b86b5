//! The rule of each route for teams. A route without one is closed to them, and fails the test of
//! all routes.

use axum::http::Method;

use self::Right::{Continue, NoTeam, Open, Read, Store, Write};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Right {
    /// It needs no credentials.
    Open,
    Read,
    Write,
    /// A write that serves a running command or keeps a sandbox. No rate of requests holds it up.
    Continue,
    /// A write that a team at its quota of stored bytes may not send.
    Store,
    NoTeam,
}

/// A request whose JSON has names, or asks for grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Payload {
    Sandbox,
    Forks,
    Merge,
    Tag,
    Build,
}

pub(super) struct Rule {
    /// `*` stands for all methods.
    method: &'static str,
    /// A last segment `**` stands for any rest.
    pub(super) path: &'static str,
    pub(super) right: Right,
    pub(super) payload: Option<Payload>,
    /// The response is JSON with full names.
    pub(super) returns_names: bool,
}

const fn rule(method: &'static str, path: &'static str, right: Right) -> Rule {
    Rule {
        method,
        path,
        right,
        payload: None,
        returns_names: true,
    }
}

impl Rule {
    const fn with(mut self, payload: Payload) -> Self {
        self.payload = Some(payload);
        self
    }

    /// Its response holds the data of a sandbox, and stays as it is.
    const fn raw(mut self) -> Self {
        self.returns_names = false;
        self
    }

    fn matches(&self, method: &str, path: &str) -> bool {
        let mut segments = path.split('/');
        for wanted in self.path.split('/') {
            match (wanted, segments.next()) {
                ("**", _) => return ["*", method].contains(&self.method),
                (_, Some(segment)) if segment == wanted => {}
                (_, Some(segment)) if wanted.starts_with('{') && !segment.is_empty() => {}
                _ => return false,
            }
        }
        segments.next().is_none() && ["*", method].contains(&self.method)
    }
}

/// A route without `{sandbox}`, `{image}`, `{secret}` or `{volume}` must itself select by
/// `Actor::team`.
#[rustfmt::skip]
const RULES: &[Rule] = &[
    rule("GET", "/healthz", Open),
    rule("GET", "/readyz", Open),
    rule("GET", "/console/**", Open),
    rule("GET", "/v1/authority", Open),
    rule("GET", "/v1/openapi.json", Read).raw(),
    rule("GET", "/v1/caller", Read),
    rule("GET", "/v1/teams/{team}", Read),
    rule("GET", "/v1/overview", Read),
    rule("GET", "/v1/annotations", Read),
    rule("GET", "/v1/events", Read),
    rule("GET", "/v1/events/stream", Read),

    rule("GET", "/v1/secrets", Read),
    rule("POST", "/v1/secrets/{secret}", Write),
    rule("DELETE", "/v1/secrets/{secret}", Write),

    rule("GET", "/v1/images", Read),
    rule("GET", "/v1/images/{image}", Read),
    rule("PUT", "/v1/images/{image}", Store),
    rule("DELETE", "/v1/images/{image}", Write),
    rule("POST", "/v1/images/{image}/pull", Store),
    rule("POST", "/v1/images/{image}/tag", Store).with(Payload::Tag),
    rule("POST", "/v1/builds", Store).with(Payload::Build),
    rule("GET", "/v1/builds/context", Read),
    rule("PUT", "/v1/builds/context", Store),
    rule("POST", "/v1/builds/prune", Write),
    rule("POST", "/v1/compose/read", Write).raw(),

    rule("GET", "/v1/volumes", Read),
    rule("GET", "/v1/volumes/{volume}", Read),
    rule("POST", "/v1/volumes/{volume}", Store),
    rule("DELETE", "/v1/volumes/{volume}", Write),
    rule("POST", "/v1/volumes/{volume}/files", Write).raw(),
    rule("GET", "/v1/volumes/{volume}/files/content", Read).raw(),
    rule("PUT", "/v1/volumes/{volume}/files/content", Store).raw(),
    rule("GET", "/v1/volumes/{volume}/files/list", Read).raw(),
    rule("GET", "/v1/volumes/{volume}/files/stat", Read).raw(),

    rule("GET", "/v1/sandboxes", Read),
    rule("POST", "/v1/sandboxes", Write).with(Payload::Sandbox),
    rule("GET", "/v1/sandboxes/{sandbox}", Read),
    rule("DELETE", "/v1/sandboxes/{sandbox}", Write),
    rule("GET", "/v1/sandboxes/{sandbox}/annotation", Read),
    rule("POST", "/v1/sandboxes/{sandbox}/annotation", Write),
    rule("GET", "/v1/sandboxes/{sandbox}/usage", Read),
    rule("POST", "/v1/sandboxes/{sandbox}/pause", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/renew", Continue),
    rule("POST", "/v1/sandboxes/{sandbox}/resize", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/resume", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/sleep", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/stop", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/take-over", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/mask", Continue).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/services", Read).raw(),
    rule("POST", "/v1/sandboxes/{sandbox}/services/{service}/start", Write).raw(),
    rule("POST", "/v1/sandboxes/{sandbox}/services/{service}/stop", Write).raw(),

    rule("POST", "/v1/sandboxes/{sandbox}/exec", Write).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/execs", Read),
    rule("GET", "/v1/sandboxes/{sandbox}/jobs", Read).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/logs", Read).raw(),
    rule("POST", "/v1/sandboxes/{sandbox}/execs/{key}/input", Continue),
    rule("POST", "/v1/sandboxes/{sandbox}/execs/{key}/resize", Continue),
    rule("POST", "/v1/sandboxes/{sandbox}/execs/{key}/signal", Continue),
    rule("POST", "/v1/sandboxes/{sandbox}/execs/{key}/stdin", Continue),
    rule("*", "/v1/sandboxes/{sandbox}/model/**", Write).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/ports/{port}", Write).raw(),

    rule("POST", "/v1/sandboxes/{sandbox}/files", Write).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/files/content", Read).raw(),
    rule("PUT", "/v1/sandboxes/{sandbox}/files/content", Write).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/files/list", Read).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/files/stat", Read).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/files/watch", Read).raw(),

    rule("GET", "/v1/sandboxes/{sandbox}/turns", Read).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/turns/{turn}/output", Read).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/changes", Read).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/changes/lines", Read).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/diff", Read).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/patch", Read).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/checkpoints", Read),
    rule("POST", "/v1/sandboxes/{sandbox}/checkpoints", Write).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/checkpoints/{checkpoint}", Read),
    rule("DELETE", "/v1/sandboxes/{sandbox}/checkpoints/{checkpoint}", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/checkpoints/{checkpoint}/ready", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/restore", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/rollback", Write),
    rule("GET", "/v1/sandboxes/{sandbox}/relatives", Read),
    rule("POST", "/v1/sandboxes/{sandbox}/fork", Write).with(Payload::Forks),
    rule("POST", "/v1/sandboxes/{sandbox}/forks", Write).with(Payload::Forks),
    rule("POST", "/v1/sandboxes/{sandbox}/merge", Write).with(Payload::Merge).raw(),

    rule("GET", "/v1/sandboxes/{sandbox}/egress", Read).raw(),
    rule("POST", "/v1/sandboxes/{sandbox}/egress", Write).raw(),
    rule("POST", "/v1/sandboxes/{sandbox}/egress/changes", Write).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/writes", Read).raw(),
    rule("POST", "/v1/sandboxes/{sandbox}/writes/resolve", Write).raw(),
    rule("GET", "/v1/sandboxes/{sandbox}/transaction", Read),
    rule("POST", "/v1/sandboxes/{sandbox}/transaction", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/transaction/abort", Write),
    rule("POST", "/v1/sandboxes/{sandbox}/transaction/commit", Write),

    rule("POST", "/v1/images", NoTeam),
    rule("POST", "/v1/sandboxes/{sandbox}/move", NoTeam),
    rule("POST", "/v1/sandboxes/{sandbox}/prefetch", NoTeam),
    rule("GET", "/metrics", NoTeam),
    rule("GET", "/v1/health", NoTeam),
    rule("GET", "/v1/status", NoTeam),
    rule("*", "/v1/backups/**", NoTeam),
    rule("*", "/v1/hosts/**", NoTeam),
    rule("*", "/v1/retention/**", NoTeam),
    rule("*", "/v1/store/**", NoTeam),
    rule("*", "/v1/teams/**", NoTeam),
    rule("*", "/v1/tokens/**", NoTeam),
];

pub(super) fn find_rule(method: &Method, path: &str) -> Option<&'static Rule> {
    let method = if method == Method::HEAD {
        "GET"
    } else {
        method.as_str()
    };
    RULES.iter().find(|rule| rule.matches(method, path))
}

/// Names the rule of a route for the OpenAPI document.
pub(in crate::api) fn name_access(method: &str, path: &str) -> Option<&'static str> {
    Some(
        match find_rule(&method.to_uppercase().parse().ok()?, path)?.right {
            Open => "open",
            Read => "read",
            Write | Continue | Store => "write",
            NoTeam => "none",
        },
    )
}
