//! Destinations, and the patterns that rules and secrets name them by.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

const MAX_NAME_BYTES: usize = 253;
const MAX_PATTERNS: usize = 256;

/// The server that a sandbox asks for. The sandbox chooses both parts, so they need not fit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Destination {
    /// From the SNI or the `Host` header.
    pub(crate) name: Option<String>,
    pub(crate) address: SocketAddrV4,
}

impl Destination {
    /// Returns the name or address that the server's certificate must have.
    pub(crate) fn host(&self) -> String {
        self.name
            .clone()
            .unwrap_or_else(|| self.address.ip().to_string())
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host(), self.address.port())
    }
}

/// Returns `None` for anything but a host name, also for the numbers that resolvers take for an
/// address, such as `0x7f.1`.
pub(crate) fn normalize_name(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label = |label: &str| {
        let is_valid = |b: u8| b.is_ascii_alphanumeric() || b"-_".contains(&b);
        (1..=63).contains(&label.len()) && label.bytes().all(is_valid)
    };
    let last = name.rsplit('.').next()?;
    let is_number = last.starts_with("0x") || last.bytes().all(|b| b.is_ascii_digit());
    (name.len() <= MAX_NAME_BYTES && name.split('.').all(is_label) && !is_number).then_some(name)
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Hosts {
    Name(String),
    /// All names with this end, which is empty or begins with a dot.
    Below(String),
    Range(Ipv4Net),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pattern {
    pub(crate) hosts: Hosts,
    pub(crate) ports: RangeInclusive<u16>,
}

impl Pattern {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Self::try_parse(text).ok_or_else(|| {
            format!(
                "\"{text:.80}\" is no destination: write example.com, *.example.com, 192.0.2.7 or \
                 192.0.2.0/24 in ASCII, with an optional :PORT or :FIRST-LAST"
            )
        })
    }

    pub(crate) fn parse_all(texts: &[String]) -> Result<Vec<Self>, String> {
        if texts.len() > MAX_PATTERNS {
            return Err(format!("a list has at most {MAX_PATTERNS} destinations"));
        }
        texts.iter().map(|text| Self::parse(text)).collect()
    }

    fn try_parse(text: &str) -> Option<Self> {
        let (host, ports) = text.split_once(':').unwrap_or((text, "1-65535"));
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        let ports: RangeInclusive<u16> = first.parse().ok()?..=last.parse().ok()?;
        let hosts = if host == "*" {
            Hosts::Below(String::new())
        } else if let Some(parent) = host.strip_prefix("*.") {
            Hosts::Below(format!(".{}", normalize_name(parent)?))
        } else if let Ok(address) = host.parse::<Ipv4Addr>() {
            Hosts::Range(address.into())
        } else if let Ok(range) = host.parse() {
            Hosts::Range(range)
        } else {
            Hosts::Name(normalize_name(host)?)
        };
        (*ports.start() > 0 && !ports.is_empty()).then_some(Self { hosts, ports })
    }

    pub(crate) fn has_name(&self, name: &str) -> bool {
        match &self.hosts {
            Hosts::Name(own) => own == name,
            Hosts::Below(end) => name.ends_with(end),
            Hosts::Range(_) => false,
        }
    }

    pub(crate) fn has_address(&self, address: SocketAddrV4) -> bool {
        matches!(&self.hosts, Hosts::Range(range) if range.contains(address.ip()))
            && self.ports.contains(&address.port())
    }

    /// Matches [`Destination::host`], which TLS can verify, and never the address beside a name.
    pub(crate) fn has_host(&self, to: &Destination) -> bool {
        match &to.name {
            Some(name) => self.has_name(name) && self.ports.contains(&to.address.port()),
            None => self.has_address(to.address),
        }
    }

    /// Returns whether it names only one host, at only one port.
    pub(crate) fn is_single(&self) -> bool {
        let is_one_host = match &self.hosts {
            Hosts::Name(_) => true,
            Hosts::Below(_) => false,
            Hosts::Range(range) => range.prefix_len() == range.max_prefix_len(),
        };
        is_one_host && self.ports.start() == self.ports.end()
    }

    /// Returns a higher number for a narrower pattern.
    pub(crate) fn rank(&self) -> usize {
        match &self.hosts {
            Hosts::Name(_) => usize::MAX,
            Hosts::Below(end) => end.len(),
            Hosts::Range(range) => range.prefix_len().into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_matches_whole_labels_and_its_ports() {
        for (pattern, name, expected) in [
            ("A.test.", "a.TEST.", true),
            ("a.test", "ba.test", false),
            ("*.a.test", "x.y.a.test", true),
            ("*.a.test", "a.test", false),
            ("*.a.test", "xa.test", false),
            ("a.test:400-500", "a.test", true),
            ("a.test:80", "a.test", false),
            ("*", "0x7f.1", false),
            ("192.0.2.0/24:443", "", true),
            ("192.0.2.7", "a.test", false),
        ] {
            let to = Destination {
                name: normalize_name(name),
                address: "192.0.2.7:443".parse().unwrap(),
            };
            assert_eq!(
                Pattern::parse(pattern).unwrap().has_host(&to),
                expected,
                "{pattern} {name}"
            );
        }
        for bad in [
            "",
            "https://a.test",
            "a.*",
            "a:0",
            "a:9-1",
            "1.2.3",
            "::1",
            "ü.test",
            "a/b",
        ] {
            assert!(Pattern::parse(bad).is_err(), "{bad}");
        }
    }
}
