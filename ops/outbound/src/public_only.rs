//! Keeps a client from private addresses, also after a redirect. It is for URLs that a team chooses.

use std::net::SocketAddr;
use std::sync::Arc;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{ClientBuilder, Proxy, Url};
use tidepool_proto::addresses::is_public;

use crate::proxies::Proxies;

/// reqwest asks no resolver about an address in a URL. So such a URL gets a proxy of this name,
/// which the resolver refuses.
const REFUSED: &str = "refused.invalid";
const REFUSAL: &str = "its address is not public; an operator can grant the team private networks";

struct PublicResolver(Arc<Proxies>);

impl Resolve for PublicResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let is_proxy = self.0.has_host(name.as_str());
        Box::pin(async move {
            let mut found: Vec<SocketAddr> = match name.as_str() {
                REFUSED => Vec::new(),
                name => tokio::net::lookup_host((name, 0)).await?.collect(),
            };
            found.retain(|addr| is_proxy || is_public(addr.ip()));
            if found.is_empty() {
                return Err(REFUSAL.into());
            }
            Ok(Box::new(found.into_iter()) as Addrs)
        })
    }
}

pub(crate) fn confine(client: ClientBuilder, proxies: Arc<Proxies>) -> ClientBuilder {
    let resolver = Arc::new(PublicResolver(proxies.clone()));
    let choose = move |url: &Url| {
        let host = url.host_str().unwrap_or("");
        let ip = host.trim_matches(['[', ']']).parse();
        if ip.is_ok_and(|ip| !is_public(ip)) || proxies.has_host(host) {
            return Url::parse(&format!("http://{REFUSED}")).ok();
        }
        proxies.choose_url(url)
    };
    client
        .no_proxy()
        .proxy(Proxy::custom(choose))
        .dns_resolver(resolver)
}
