//! A sandbox's policy in parsed form, and its decisions about destinations.

use http::{HeaderName, HeaderValue};
use tidepool_proto::api::egress::{EgressPolicy, WriteMode};

use crate::model_servers::ModelServers;
use crate::models::{is_model_call, parse_preset};
use crate::secrets::{check_name, list_references};
use crate::target::{Destination, Hosts, Pattern};

const MAX_POLICY_BYTES: usize = 64 << 10;
const MAX_SECRETS: usize = 32;
/// A rule that set these could change the target or the end of a request.
pub(crate) const FRAMING_HEADERS: [&str; 5] = [
    "host",
    "content-length",
    "transfer-encoding",
    "connection",
    "upgrade",
];

pub(crate) type Headers = Vec<(HeaderName, String)>;

/// The treatment of writes, by the policy and the open transaction together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Treatment {
    Pass,
    Record,
    Defer,
    Reject,
}

/// The part of a destination that the rules allow, and that the host therefore connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dial {
    Name,
    Address,
}

/// A request that may arrive twice, and so needs no entry in the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Repeatable {
    /// It changes nothing, so it also passes while writes are rejected or deferred.
    ModelCall,
    Write,
}

#[derive(Debug)]
pub struct Rules {
    pub policy: EgressPolicy,
    allow: Vec<Pattern>,
    deny: Vec<Pattern>,
    opaque: Vec<Pattern>,
    reads: Vec<(Pattern, String)>,
    repeatable: Vec<(Pattern, String)>,
    model_hosts: Vec<Pattern>,
    headers: Vec<(Pattern, Headers)>,
}

impl Rules {
    pub fn parse(policy: &EgressPolicy) -> Result<Self, String> {
        if serde_json::to_vec(policy).is_ok_and(|json| json.len() > MAX_POLICY_BYTES) {
            return Err(format!(
                "the rules of a sandbox have at most {MAX_POLICY_BYTES} bytes"
            ));
        }
        let mut rules = Self {
            policy: policy.clone(),
            allow: Pattern::parse_all(&policy.allow)?,
            deny: Pattern::parse_all(&policy.deny)?,
            opaque: Pattern::parse_all(&policy.opaque)?,
            reads: Vec::new(),
            repeatable: Vec::new(),
            model_hosts: Vec::new(),
            headers: Vec::new(),
        };
        if !rules
            .deny
            .iter()
            .all(|p| matches!(p.hosts, Hosts::Range(_)))
        {
            return Err("only addresses can be denied: a sandbox could leave a name out".into());
        }
        for endpoint in &policy.reads {
            rules.reads.push(parse_endpoint(endpoint)?);
        }
        for text in &policy.repeatable {
            if text.starts_with('@') {
                rules.model_hosts.extend(parse_preset(text)?);
            } else {
                rules.repeatable.push(parse_endpoint(text)?);
            }
        }
        for (host, headers) in &policy.headers {
            let headers: Result<Headers, _> =
                headers.iter().map(|(n, v)| parse_header(n, v)).collect();
            let pattern = Pattern::parse(host)?;
            // Two spellings of one host are one rule.
            match rules
                .headers
                .iter_mut()
                .find(|(known, _)| *known == pattern)
            {
                Some((_, known)) => known.extend(headers?),
                None => rules.headers.push((pattern, headers?)),
            }
        }
        let secrets = rules.list_secrets();
        if secrets.len() > MAX_SECRETS {
            return Err(format!("a sandbox has at most {MAX_SECRETS} secrets"));
        }
        secrets.into_iter().try_for_each(check_name)?;
        Ok(rules)
    }

    /// Also allows the model servers, whatever the policy says.
    pub(crate) fn add_model_servers(mut self, servers: &ModelServers) -> Self {
        let patterns = servers.0.iter().map(|server| server.pattern.clone());
        self.allow.extend(patterns);
        self
    }

    /// Lists the secrets with a placeholder, and those in headers.
    pub fn list_secrets(&self) -> Vec<&str> {
        let values = self.policy.headers.values().flat_map(|set| set.values());
        let mut names = Vec::from_iter(values.flat_map(|value| list_references(value)));
        names.extend(self.policy.secrets.iter().map(String::as_str));
        names.sort_unstable();
        names.dedup();
        names
    }

    pub(crate) fn choose_treatment(&self, of_transaction: Option<Treatment>) -> Treatment {
        match (self.policy.writes, of_transaction) {
            (WriteMode::Reject, None | Some(Treatment::Record)) => Treatment::Reject,
            (_, Some(treatment)) => treatment,
            (WriteMode::Once, None) => Treatment::Record,
            (WriteMode::Allow, None) => Treatment::Pass,
        }
    }

    /// Returns `None` for a forbidden destination.
    pub(crate) fn judge(&self, to: &Destination) -> Option<Dial> {
        let is_in = |list: &[Pattern]| list.iter().any(|p| p.has_address(to.address));
        if is_in(&self.allow) || self.policy.allow_others && !is_in(&self.deny) {
            return Some(Dial::Address);
        }
        self.allow
            .iter()
            .any(|p| p.has_host(to))
            .then_some(Dial::Name)
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        self.allow.iter().any(|p| p.has_name(name))
    }

    /// Returns whether a client at this port could say an allowed name that no list has.
    pub(crate) fn has_wildcard(&self, port: u16) -> bool {
        let is_wildcard = |p: &Pattern| matches!(p.hosts, Hosts::Below(_));
        self.allow
            .iter()
            .any(|p| is_wildcard(p) && p.ports.contains(&port))
    }

    pub(crate) fn may_look_up(&self, name: &str) -> bool {
        let is_all = |p: &Pattern| matches!(p.hosts, Hosts::Range(r) if r.prefix_len() == 0);
        let closes_all = |p: &Pattern| is_all(p) && p.ports == (1..=u16::MAX);
        self.allow.iter().any(|p| p.has_name(name) || is_all(p))
            || self.policy.allow_others && !self.deny.iter().any(closes_all)
    }

    /// Lists the allowed names without a wildcard.
    pub(crate) fn list_names(&self, port: u16) -> Vec<&str> {
        let names = self.allow.iter().filter_map(|p| match &p.hosts {
            Hosts::Name(name) if p.ports.contains(&port) => Some(name.as_str()),
            _ => None,
        });
        names.collect()
    }

    pub(crate) fn is_opaque(&self, to: &Destination) -> bool {
        self.opaque.iter().any(|p| p.has_host(to))
    }

    /// The request has passed `message::is_plain_post`.
    pub(crate) fn names_read(&self, to: &Destination, path: &str) -> bool {
        let mut reads = self.reads.iter();
        reads.any(|(pattern, prefix)| pattern.has_host(to) && is_below(path, prefix))
    }

    /// The request has passed `message::is_plain`.
    pub(crate) fn find_repeatable(
        &self,
        to: &Destination,
        is_post: bool,
        path: &str,
    ) -> Option<Repeatable> {
        if is_post && is_model_call(path) && self.model_hosts.iter().any(|p| p.has_host(to)) {
            return Some(Repeatable::ModelCall);
        }
        let mut endpoints = self.repeatable.iter();
        let is_named =
            endpoints.any(|(pattern, prefix)| pattern.has_host(to) && is_below(path, prefix));
        is_named.then_some(Repeatable::Write)
    }

    /// Returns the headers of the narrowest rule alone.
    pub(crate) fn find_headers(&self, to: &Destination) -> Headers {
        let matching = self.headers.iter().filter(|(p, _)| p.has_host(to));
        let best = matching.max_by_key(|(p, _)| p.rank());
        best.map(|(_, headers)| headers.clone()).unwrap_or_default()
    }
}

/// Returns whether a path is `prefix` or lies below it. A `*` stands for any part of one segment.
fn is_below(path: &str, prefix: &str) -> bool {
    let mut segments = path.split('/');
    prefix.split('/').all(|wanted| {
        segments
            .next()
            .is_some_and(|segment| match wanted.split_once('*') {
                _ if segment == wanted => true,
                // A server may decode these before it finds the route.
                _ if ["%2f", "%3f"]
                    .iter()
                    .any(|s| segment.to_ascii_lowercase().contains(s)) =>
                {
                    false
                }
                Some((start, end)) => {
                    !segment.is_empty()
                        && segment
                            .strip_prefix(start)
                            .is_some_and(|s| s.ends_with(end))
                }
                None => false,
            })
    })
}

/// Refuses a new endpoint that no path would match. Stored rules may have such endpoints.
pub fn check_endpoint(endpoint: &str) -> Result<(), String> {
    let path = endpoint.split_once('/').unwrap_or_default().1;
    let is_list = |(_, next): (&str, &str)| {
        (next.split_once('/'))
            .is_some_and(|(host, _)| host.contains('.') && Pattern::parse(host).is_ok())
    };
    let has_two_stars = path
        .split('/')
        .any(|segment| segment.matches('*').count() > 1);
    if path.contains(['?', '#', ' ']) || has_two_stars || path.split_once(',').is_some_and(is_list)
    {
        return Err(format!(
            "\"{endpoint:.80}\" would match no request: write one HOST/PATH without a query, with \
             at most one * in each segment"
        ));
    }
    Ok(())
}

fn parse_endpoint(text: &str) -> Result<(Pattern, String), String> {
    let (host, path) = text.split_at(text.find('/').unwrap_or(text.len()));
    Ok((Pattern::parse(host)?, path.trim_end_matches('/').into()))
}

fn parse_header(name: &str, value: &str) -> Result<(HeaderName, String), String> {
    // `from_str` refuses letters outside ASCII.
    let checked = HeaderValue::from_bytes(value.as_bytes());
    match (name.parse::<HeaderName>(), checked) {
        (Ok(name), Ok(_)) if !FRAMING_HEADERS.contains(&name.as_str()) => Ok((name, value.into())),
        _ => Err(format!(
            "a rule cannot set the header \"{name:.80}\" to this value"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_of_a_rule_may_have_any_letter_and_no_line_end() {
        assert_eq!(parse_header("x-user", "Jörg").unwrap().1, "Jörg");
        assert!(parse_header("x-user", "a\r\nx-other: b").is_err());
    }

    #[test]
    fn star_of_an_endpoint_stays_within_one_segment() {
        for (prefix, path, expected) in [
            ("", "/any", true),
            ("/search", "/search/all", true),
            ("/search", "/searches", false),
            ("/*/_search", "/logs/_search", true),
            ("/logs-*/_search", "/logs-7/_search/scroll", true),
            ("/logs-*/_search", "/users/_search", false),
            ("/*/_search", "/logs/_doc/_search", false),
            ("/*/_search", "/logs%2F_doc/_search", false),
            ("/*/_search", "//_search", false),
        ] {
            assert_eq!(is_below(path, prefix), expected, "{prefix} {path}");
        }
        for endpoint in ["a.test/x,b.test/y", "a.test/x?y", "a.test/**/x"] {
            assert!(check_endpoint(endpoint).is_err(), "{endpoint}");
        }
        assert_eq!(check_endpoint("a.test/logs,users/_search"), Ok(()));
    }
}
