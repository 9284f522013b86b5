//! The other hosts of a cluster, kept in the user's cache between runs. `client` falls back on them
//! if no named host takes a connection.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::PathBuf;
use std::time::Duration;

use tidepool_host_client::{Endpoint, HostClient, calls};

/// An older list is fetched again.
const MAX_AGE: Duration = Duration::from_secs(60);
/// The command itself waits no longer for a new list.
const FETCH_TIME: Duration = Duration::from_secs(1);

/// The file with one address in each line.
pub(crate) struct LearnedHosts(PathBuf);

impl LearnedHosts {
    /// `cluster` tells the clusters of a user apart. Returns `None` if the user has no cache.
    pub(crate) fn locate(cluster: impl Hash) -> Option<Self> {
        let read = |name| {
            std::env::var_os(name)
                .map(PathBuf::from)
                .filter(|dir| dir.is_absolute())
        };
        let cache = read("XDG_CACHE_HOME").or_else(|| Some(read("HOME")?.join(".cache")))?;
        let mut hasher = DefaultHasher::new();
        cluster.hash(&mut hasher);
        let name = format!("tidepool/hosts/{:016x}", hasher.finish());
        Some(Self(cache.join(name)))
    }

    pub(crate) fn read(&self) -> Vec<Endpoint> {
        let text = fs::read_to_string(&self.0).unwrap_or_default();
        let hosts = text.lines().filter_map(|line| line.parse().ok());
        hosts.map(Endpoint::Host).collect()
    }

    /// Asks the cluster again if the list is old. Every failure leaves the list as it is.
    pub(crate) async fn refresh(&self, client: &HostClient) {
        let age = || fs::metadata(&self.0).ok()?.modified().ok()?.elapsed().ok();
        let has_dir = self
            .0
            .parent()
            .is_some_and(|dir| fs::create_dir_all(dir).is_ok());
        if !has_dir || age().is_some_and(|age| age < MAX_AGE) {
            return;
        }
        let call = calls::show_caller_with_hosts();
        let text = match tokio::time::timeout(FETCH_TIME, client.ask(&call)).await {
            Ok(Ok(caller)) => caller.hosts.join("\n"),
            // The new time of the file keeps the next runs from waiting too.
            _ => match fs::read_to_string(&self.0) {
                Ok(old) => old,
                Err(_) => return,
            },
        };
        let new = self.0.with_extension(std::process::id().to_string());
        if fs::write(&new, text)
            .and_then(|()| fs::rename(&new, &self.0))
            .is_err()
        {
            let _ = fs::remove_file(&new);
        }
    }
}
