//! Keeps a client from private addresses, also after a redirect. It is for URLs that a team chooses.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::Ipv4Net;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{ClientBuilder, Proxy, Url};
use tidepool_proto::addresses::is_public;

use crate::proxies::Proxies;

/// reqwest asks no resolver about an address in a URL. So such a URL gets a proxy of this name,
/// which the resolver refuses.
const REFUSED: &str = "refused.invalid";
const REFUSAL: &str = "its address is not public; an operator can grant the team private networks";

fn is_allowed(ip: IpAddr, private: &[Ipv4Net]) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) if private.iter().any(|range| range.contains(&ip)) => false,
        ip => is_public(ip),
    }
}

struct PublicResolver {
    proxies: Arc<Proxies>,
    private: Arc<[Ipv4Net]>,
}

impl Resolve for PublicResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let is_proxy = self.proxies.has_host(name.as_str());
        let private = self.private.clone();
        Box::pin(async move {
            let mut found: Vec<SocketAddr> = match name.as_str() {
                REFUSED => Vec::new(),
                name => tokio::net::lookup_host((name, 0)).await?.collect(),
            };
            found.retain(|addr| is_proxy || is_allowed(addr.ip(), &private));
            if found.is_empty() {
                return Err(REFUSAL.into());
            }
            Ok(Box::new(found.into_iter()) as Addrs)
        })
    }
}

pub(crate) fn confine(
    client: ClientBuilder,
    proxies: Arc<Proxies>,
    private: Arc<[Ipv4Net]>,
) -> ClientBuilder {
    let resolver = Arc::new(PublicResolver {
        proxies: proxies.clone(),
        private: private.clone(),
    });
    let choose = move |url: &Url| {
        let host = url.host_str().unwrap_or("");
        let ip = host.trim_matches(['[', ']']).parse();
        if ip.is_ok_and(|ip| !is_allowed(ip, &private)) || proxies.has_host(host) {
            return Url::parse(&format!("http://{REFUSED}")).ok();
        }
        proxies.choose_url(url)
    };
    client
        .no_proxy()
        .proxy(Proxy::custom(choose))
        .dns_resolver(resolver)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_of_the_operator_is_refused_in_both_forms() {
        let private = ["203.0.113.0/25".parse().unwrap()];
        let allows = |ip: &str| is_allowed(ip.parse().unwrap(), &private);
        assert!(!allows("203.0.113.127") && !allows("::ffff:203.0.113.1") && !allows("10.0.0.1"));
        assert!(allows("203.0.113.128"));
    }
}
