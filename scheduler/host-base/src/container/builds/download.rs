//! Fetches the URL of an `ADD`. It runs on a thread in the network of a build's container, so the
//! rules for sandboxes apply to it and to its redirects.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::LAST_MODIFIED;
use reqwest::{Client, NoProxy, Proxy};
use ring::digest;
use tidepool_builder::Download;
use tidepool_outbound::Outbound;
use tokio::runtime::Handle;

use crate::error::{Context, HostError, Result, chain};

const CONNECT_TIME: Duration = Duration::from_secs(30);
const SILENCE_TIME: Duration = Duration::from_secs(120);

/// Looks names up on the daemon's threads, since its name server may be on its own loopback.
struct HostResolver(Handle);

impl Resolve for HostResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let found = self
            .0
            .spawn(tokio::net::lookup_host((name.as_str().to_owned(), 0)));
        Box::pin(async { Ok(Box::new(found.await??) as Addrs) })
    }
}

fn build_client(
    proxies: &[String],
    outbound: &Outbound,
    daemon: Handle,
) -> reqwest::Result<Client> {
    // The host's proxy would reach further than a sandbox may.
    let mut builder = outbound
        .prepare_client()
        .no_proxy()
        .dns_resolver(Arc::new(HostResolver(daemon)))
        .connect_timeout(CONNECT_TIME)
        .read_timeout(SILENCE_TIME);
    let find = |start: &str| {
        proxies
            .iter()
            .find_map(|variable| variable.strip_prefix(start))
    };
    let given = [
        find("http_proxy=").map(Proxy::http),
        find("https_proxy=").map(Proxy::https),
        find("all_proxy=").map(Proxy::all),
    ];
    for proxy in given.into_iter().flatten() {
        builder = builder.proxy(proxy?.no_proxy(find("no_proxy=").and_then(NoProxy::from_string)));
    }
    builder.build()
}

pub(super) async fn fetch_url(
    download: &Download<'_>,
    path: &Path,
    outbound: &Outbound,
    daemon: Handle,
) -> Result<()> {
    // A URL may hold a password, and the error names its line anyway.
    let failed = |e: reqwest::Error| {
        HostError::failed(format!("cannot fetch the URL: {}", chain(&e.without_url())))
    };
    let (algorithm, expected) = match download.checksum.map(|text| text.split_once(':')) {
        None => (&digest::SHA256, None),
        Some(Some(("sha256", sum))) => (&digest::SHA256, Some(sum)),
        Some(Some(("sha384", sum))) => (&digest::SHA384, Some(sum)),
        Some(Some(("sha512", sum))) => (&digest::SHA512, Some(sum)),
        _ => {
            return Err(HostError::invalid(
                "--checksum begins with sha256:, sha384: or sha512:",
            ));
        }
    };
    let client = build_client(download.proxies, outbound, daemon).map_err(failed)?;
    let response = client.get(download.url).send().await;
    let mut response = response
        .and_then(|r| r.error_for_status())
        .map_err(failed)?;
    let writing = "writing the download to the build's disk";
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .context(writing)?;
    let mut hasher = digest::Context::new(algorithm);
    while let Some(piece) = response.chunk().await.map_err(failed)? {
        hasher.update(&piece);
        file.write_all(&piece).context(writing)?;
    }
    let found = hex::encode(hasher.finish());
    if let Some(expected) = expected.filter(|sum| !sum.eq_ignore_ascii_case(&found)) {
        let text = format!("the download has the checksum {found}, not {expected}");
        return Err(HostError::invalid(text));
    }
    let modified = response.headers().get(LAST_MODIFIED);
    let modified = modified.and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
    file.set_modified(modified.unwrap_or(UNIX_EPOCH))
        .context(writing)
}
