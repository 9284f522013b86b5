//! Chooses the proxy for a URL, by the usual environment variables.

use std::fmt;

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use reqwest::Url;

/// For a proxy, these addresses would mean its own machine and its own cloud credentials.
const ALWAYS_DIRECT: &str = "localhost,127.0.0.0/8,::1,169.254.0.0/16,fe80::/10,fd00:ec2::/32";

pub(crate) struct Proxies {
    matcher: Matcher,
    /// The proxies with their passwords, which the matcher does not give back.
    for_http: Option<Url>,
    for_https: Option<Url>,
}

impl Proxies {
    pub(crate) fn read(variables: impl Fn(&str) -> Option<String>) -> Self {
        let read = |name: &str| {
            let values = [variables(name), variables(&name.to_lowercase())];
            values
                .into_iter()
                .flatten()
                .find(|value| !value.trim().is_empty())
        };
        let read_url = |name| parse_proxy(name, read(name)?.trim());
        let for_all = read_url("ALL_PROXY");
        let for_http = read_url("HTTP_PROXY").or_else(|| for_all.clone());
        let for_https = read_url("HTTPS_PROXY").or(for_all);
        let listed = read("NO_PROXY").unwrap_or_default();
        let direct = listed.split([',', ' ']).map(|entry| match entry {
            // The matcher applies a star only to names, and knows none before a dot.
            "*" => "*,0.0.0.0/0,::/0",
            _ => entry.trim_start_matches('*'),
        });
        let matcher = Matcher::builder()
            .http(for_http.as_ref().map_or("", Url::as_str))
            .https(for_https.as_ref().map_or("", Url::as_str))
            .no(Vec::from_iter(direct.chain([ALWAYS_DIRECT])).join(","))
            .build_lossy();
        Self {
            matcher,
            for_http,
            for_https,
        }
    }

    pub(crate) fn choose(&self, url: &Uri) -> Option<Intercept> {
        self.matcher.intercept(url)
    }

    /// Returns whether a proxy has this host name.
    pub(crate) fn has_host(&self, name: &str) -> bool {
        let mut all = self.for_https.iter().chain(&self.for_http);
        all.any(|url| url.host_str() == Some(name))
    }

    pub(crate) fn choose_url(&self, url: &Url) -> Option<Url> {
        self.choose(&url.as_str().parse().ok()?)?;
        if url.scheme() == "https" {
            self.for_https.clone()
        } else {
            self.for_http.clone()
        }
    }
}

impl fmt::Debug for Proxies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.matcher.fmt(f)
    }
}

fn parse_proxy(variable: &str, text: &str) -> Option<Url> {
    let scheme = if text.contains("://") { "" } else { "http://" };
    let url = Url::parse(&format!("{scheme}{text}"));
    url.inspect_err(|error| tracing::warn!(variable, %error, "ignoring a proxy that is no URL"))
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_remote_services_outside_no_proxy_get_the_proxy_of_their_scheme() {
        let proxies = Proxies::read(|name| match name {
            "HTTPS_PROXY" => Some(String::new()),
            "https_proxy" => Some("ann:word@secure.test:3128".into()),
            "ALL_PROXY" => Some("http://any.test".into()),
            "NO_PROXY" => Some("*.inside.test, 10.0.0.0/8".into()),
            _ => None,
        });
        let choose = |url: &str| proxies.choose_url(&url.parse().unwrap()).map(String::from);
        assert_eq!(
            choose("https://a.test").unwrap(),
            "http://ann:word@secure.test:3128/"
        );
        assert_eq!(choose("http://a.test").unwrap(), "http://any.test/");
        for host in [
            "a.inside.test",
            "10.1.2.3",
            "localhost:8443",
            "127.0.0.2",
            "[::1]:8443",
            "169.254.1.1",
        ] {
            assert_eq!(choose(&format!("https://{host}")), None, "{host}");
        }
        assert!(!format!("{proxies:?}").contains("word"));
    }
}
