//! Keeps a client within its caller's [`Reach`], also after a redirect. It is for URLs that callers
//! of the API choose.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;

use ipnet::Ipv4Net;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{ClientBuilder, Proxy, Url};
use tidepool_proto::addresses::{Reach, Standing};

use crate::proxies::Proxies;

/// reqwest asks no resolver about an address in a URL. So such a URL gets a proxy of this name,
/// which the resolver refuses.
const REFUSED: &str = "refused.invalid";

/// Applies a reach to the addresses and names that this host dials.
#[derive(Debug, Clone)]
pub struct AddressGuard {
    pub(crate) reach: Reach,
    pub(crate) private: Arc<[Ipv4Net]>,
}

impl AddressGuard {
    fn allows(&self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        let contains = |range: &Ipv4Net| matches!(ip, IpAddr::V4(ip) if range.contains(&ip));
        let mut standing = Standing {
            is_own: false,
            is_private: self.private.iter().any(contains),
        };
        standing.is_own = self.reach.allows(ip, standing) && is_own_address(ip);
        self.reach.allows(ip, standing)
    }

    /// Fails if the host in a URL is an address beyond the reach. A name passes.
    pub fn check_literal(&self, host: &str) -> io::Result<()> {
        match host.trim_matches(['[', ']']).parse() {
            Ok(ip) if !self.allows(ip) => Err(self.refuse()),
            _ => Ok(()),
        }
    }

    /// Returns those addresses of a name that are within the reach, and at least one.
    pub async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let found = tokio::net::lookup_host((name, 0)).await?;
        let allowed = Vec::from_iter(found.filter(|addr| self.allows(addr.ip())));
        if allowed.is_empty() {
            return Err(self.refuse());
        }
        Ok(allowed)
    }

    fn refuse(&self) -> io::Error {
        let text = match self.reach {
            Reach::Public => {
                "its address is not public; an operator can grant the team private networks"
            }
            Reach::Private => "its address is link-local or the host's own, which no team reaches",
            Reach::Host => "its address is link-local or reserved, which no caller reaches",
        };
        io::Error::new(ErrorKind::PermissionDenied, text)
    }
}

/// Asks the kernel whether it would send from an address. No packet is sent, and doubt means yes.
fn is_own_address(ip: IpAddr) -> bool {
    // With `ip_nonlocal_bind`, only the second call fails for a foreign address.
    let tried = UdpSocket::bind((ip, 0)).and_then(|socket| socket.connect((ip, 1)));
    let foreign = [ErrorKind::AddrNotAvailable, ErrorKind::NetworkUnreachable];
    !tried.is_err_and(|e| foreign.contains(&e.kind()))
}

struct GuardedResolver {
    proxies: Arc<Proxies>,
    guard: AddressGuard,
}

impl Resolve for GuardedResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let is_proxy = self.proxies.has_host(name.as_str());
        let guard = self.guard.clone();
        Box::pin(async move {
            let found: Vec<SocketAddr> = match name.as_str() {
                REFUSED => return Err(guard.refuse().into()),
                name if is_proxy => tokio::net::lookup_host((name, 0)).await?.collect(),
                name => guard.resolve(name).await?,
            };
            Ok(Box::new(found.into_iter()) as Addrs)
        })
    }
}

pub(crate) fn confine(
    client: ClientBuilder,
    proxies: Arc<Proxies>,
    guard: AddressGuard,
) -> ClientBuilder {
    let resolver = Arc::new(GuardedResolver {
        proxies: proxies.clone(),
        guard: guard.clone(),
    });
    let choose = move |url: &Url| {
        let host = url.host_str().unwrap_or("");
        // The resolver lets the name of a proxy pass.
        let names_proxy = guard.reach < Reach::Host && proxies.has_host(host);
        if names_proxy || guard.check_literal(host).is_err() {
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

    fn build_guard(reach: Reach) -> AddressGuard {
        let private = Arc::new(["203.0.113.0/25".parse().unwrap()]);
        AddressGuard { reach, private }
    }

    #[test]
    fn range_of_the_operator_is_refused_in_both_forms() {
        let allows = |ip: &str| build_guard(Reach::Public).allows(ip.parse().unwrap());
        assert!(!allows("203.0.113.127") && !allows("::ffff:203.0.113.1") && !allows("10.0.0.1"));
        assert!(allows("203.0.113.128"));
    }

    #[tokio::test]
    async fn own_host_is_refused_by_every_spelling() {
        let (team, user) = (build_guard(Reach::Private), build_guard(Reach::Host));
        assert!(is_own_address([127, 0, 0, 1].into()));
        assert!(team.check_literal("[::1]").is_err());
        assert!(team.check_literal("203.0.113.1").is_ok());
        for name in ["localhost", "127.1", "2130706433"] {
            let refusal = team.resolve(name).await.unwrap_err();
            assert_eq!(refusal.kind(), ErrorKind::PermissionDenied, "{name}");
            assert!(user.resolve(name).await.is_ok(), "{name}");
        }
    }
}
