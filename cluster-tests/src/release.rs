//! Released versions of Tidepool, for the upgrade tests. `ops/lib/build-release` builds them.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

/// The programs of a released commit.
#[derive(Debug, Clone)]
pub struct Release {
    dir: PathBuf,
}

impl Release {
    /// Finds a release in the cache.
    pub fn find(commit: &str) -> Self {
        let dir = find_cache().join("releases").join(commit);
        assert!(
            dir.exists(),
            "release {commit} is not built: run `ops/lib/build-release {commit}`"
        );
        Self { dir }
    }

    /// Prepares a run of one of its programs.
    pub fn command(&self, name: &str) -> Command {
        let mut command = Command::new(find_program(Some(self), name));
        // The first release looks for runc, and runc for CRIU, only in the search path.
        let installed = ["runc", "criu"].map(|program| find_cache().join(program));
        let system = std::env::var_os("PATH").unwrap_or_default();
        let all = installed.into_iter().chain(std::env::split_paths(&system));
        let path: OsString = std::env::join_paths(all).expect("a search path");
        command.env("PATH", path);
        command
    }

    /// Returns the directory with its Python package.
    pub fn locate_python_client(&self) -> PathBuf {
        self.dir.join("python")
    }
}

/// Finds a program of a release, or with `None` of this checkout.
pub fn find_program(release: Option<&Release>, name: &str) -> PathBuf {
    match release {
        Some(release) => release.dir.join("bin").join(name),
        None => crate::program(name),
    }
}

fn find_cache() -> PathBuf {
    let home = || PathBuf::from(std::env::var_os("HOME").expect("HOME is set"));
    let set = std::env::var_os("TIDEPOOL_CACHE");
    set.map_or_else(|| home().join(".cache/tidepool"), PathBuf::from)
}
