//! Finds the CRIU and runc of this machine, for [`crate::RuntimeConfig::new`].

use std::path::{Path, PathBuf};

/// The places of the tarball and of the Debian package. Their CRIU and runc name their libraries
/// by absolute paths, and so run nowhere else.
const PREFIXES: [&str; 2] = ["/usr/local", "/usr"];
const BUNDLE: &str = "lib/tidepool";

/// Returns the path in an environment variable, else the first installed program of that name,
/// else the bare name for a search in `PATH`.
pub(crate) fn find_program(variable: &str, name: &str) -> PathBuf {
    let path_of = |variable| std::env::var_os(variable).map(PathBuf::from);
    if let Some(chosen) = path_of(variable) {
        return chosen;
    }
    let cache = path_of("TIDEPOOL_CACHE")
        .or_else(|| path_of("HOME").map(|home| home.join(".cache/tidepool")));
    let daemon = std::env::current_exe().unwrap_or_default();
    let prefix = daemon.ancestors().nth(2).unwrap_or(Path::new("/"));
    let mut candidates = list_candidates(name, prefix, cache.as_deref()).into_iter();
    candidates.find(|path| path.exists()).unwrap_or_else(|| {
        let misplaced = prefix.join(BUNDLE).join(name);
        if misplaced.exists() {
            let path = misplaced.display();
            tracing::warn!(%path, "cannot use this program; unpack the tarball in /usr/local");
        }
        name.into()
    })
}

/// Lists the places of a program: the package of a daemon in `prefix`, the cache of `ops/setup`,
/// then any package.
fn list_candidates(name: &str, prefix: &Path, cache: Option<&Path>) -> Vec<PathBuf> {
    let packages = PREFIXES.map(Path::new).into_iter();
    let (own, others): (Vec<_>, Vec<_>) = packages.partition(|package| *package == prefix);
    let in_package = |package: &Path| package.join(BUNDLE).join(name);
    let own = own.into_iter().map(in_package);
    own.chain(cache.map(|cache| cache.join(name).join(name)))
        .chain(others.into_iter().map(in_package))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEB: &str = "/usr/lib/tidepool/runc";
    const TARBALL: &str = "/usr/local/lib/tidepool/runc";
    const CACHED: &str = "/cache/runc/runc";

    #[test]
    fn installed_daemon_prefers_its_own_package_and_a_built_one_the_cache() {
        for (prefix, expected) in [
            ("/usr", [DEB, CACHED, TARBALL]),
            ("/usr/local", [TARBALL, CACHED, DEB]),
            ("/cache/target", [CACHED, TARBALL, DEB]),
        ] {
            let found = list_candidates("runc", Path::new(prefix), Some(Path::new("/cache")));
            assert_eq!(found, expected.map(PathBuf::from));
        }
    }
}
