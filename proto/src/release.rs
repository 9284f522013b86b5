//! The numbers of releases, and the rule for which of them work together.
//!
//! Only the newer of two programs judges, because the older one cannot know what has changed.

use std::fmt;

/// The version of this build, which machines and clients tell each other.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The HTTP header in which a client and a host tell their versions.
pub const VERSION_HEADER: &str = "tidepool-version";

/// The first two numbers of a version. All versions of one release work together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    major: u32,
    minor: u32,
}

impl Release {
    /// The release before this one. An older program is refused.
    pub const OLDEST_PEER: Release = Release { major: 0, minor: 8 };

    /// Reads the release from a version such as `0.9.0`. Whatever follows the second number is
    /// ignored.
    pub fn parse(version: &str) -> Option<Release> {
        let mut numbers = version.split(['.', ' ']).map(|number| number.parse().ok());
        Some(Release {
            major: numbers.next()??,
            minor: numbers.next()??,
        })
    }

    /// Returns whether this build refuses a program of that release.
    pub fn is_too_old(self) -> bool {
        self < Self::OLDEST_PEER
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_compare_by_number() {
        let is_too_old = |version| Release::parse(version).unwrap().is_too_old();
        assert!(is_too_old("0.1.0"));
        assert!(is_too_old("0.7.9 (9e7b7274)"));
        assert!(!is_too_old(VERSION));
        assert!(!is_too_old("0.10.0"));
        assert!(!is_too_old("1.0"));
    }

    #[test]
    fn text_without_two_numbers_is_no_release() {
        for text in ["", "8", "0.", "v0.8.0", "0.x.1"] {
            assert_eq!(Release::parse(text), None, "{text}");
        }
    }

    #[test]
    fn oldest_peer_is_the_release_before_this_one() {
        let current = Release::parse(VERSION).unwrap();
        assert_eq!(Release::OLDEST_PEER.minor + 1, current.minor);
    }
}
