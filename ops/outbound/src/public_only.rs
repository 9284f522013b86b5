//! Keeps a client from private addresses, also after a redirect. It is for URLs that a team chooses.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{ClientBuilder, Proxy, Url};

use crate::proxies::Proxies;

/// reqwest asks no resolver about an address in a URL. So such a URL gets a proxy of this name,
/// which the resolver refuses.
const REFUSED: &str = "refused.invalid";
const REFUSAL: &str = "its address is not public; an operator can grant the team private networks";

fn is_public(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            let is_special = matches!(ip.octets(), [0 | 127 | 224.., ..] | [100, 64..128, ..]);
            !is_special && !ip.is_private() && !ip.is_link_local()
        }
        IpAddr::V6(ip) => matches!(ip.segments()[0], 0x2000..0x4000),
    }
}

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
