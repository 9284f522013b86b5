//! Typed ids. Each prints as hex, decimal or a label, and parses back from that text.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::openapi::{ObjectBuilder, RefOr, Schema, Type};
use utoipa::{PartialSchema, ToSchema};

/// A text that is not a valid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a valid {kind}: {text:?}")]
pub struct ParseIdError {
    kind: &'static str,
    text: String,
}

impl ParseIdError {
    fn new(kind: &'static str, text: &str) -> Self {
        Self {
            kind,
            text: text.chars().take(80).collect(),
        }
    }
}

fn describe_hex_id(bytes: usize) -> RefOr<Schema> {
    let digits = 2 * bytes;
    ObjectBuilder::new()
        .schema_type(Type::String)
        .pattern(Some(format!("^[0-9a-fA-F]{{{digits}}}$")))
        .description(Some(format!("An id of {digits} hex digits.")))
        .into()
}

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident, $len:expr) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; $len]);

        impl $name {
            /// Length in bytes.
            pub const LEN: usize = $len;

            /// Returns the first eight hex digits, for people.
            pub fn short(&self) -> String {
                hex::encode(&self.0[..4])
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&hex::encode(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), hex::encode(&self.0[..4]))
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(s: &str) -> Result<Self, ParseIdError> {
                let mut out = [0u8; $len];
                hex::decode_to_slice(s, &mut out).map_err(|_| ParseIdError::new(stringify!($name), s))?;
                Ok(Self(out))
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
                s.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
                String::deserialize(d)?.parse().map_err(serde::de::Error::custom)
            }
        }

        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                describe_hex_id($len)
            }
        }

        impl ToSchema for $name {}
    };
}

/// Defines an id that is a number and prints as one.
#[macro_export]
macro_rules! number_id {
    ($(#[$attribute:meta])* $name:ident, $number:ty) => {
        $(#[$attribute])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
        pub struct $name(pub $number);

        impl $name {
            /// Returns the id with the next higher number.
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }
        }

        impl ::std::fmt::Display for $name {
            fn fmt(&self, f: &mut ::std::fmt::Formatter<'_>) -> ::std::fmt::Result {
                self.0.fmt(f)
            }
        }

        impl ::std::str::FromStr for $name {
            type Err = ::std::num::ParseIntError;

            fn from_str(s: &str) -> Result<Self, Self::Err> {
                s.parse().map(Self)
            }
        }

        impl From<$number> for $name {
            fn from(number: $number) -> Self {
                Self(number)
            }
        }
    };
}

hex_id!(
    /// The serial number of a certificate. It follows from the key, so a renewal keeps it.
    Serial,
    20
);
hex_id!(
    /// The name of a chunk: the BLAKE3 hash of its plaintext and links, keyed by its dedup domain.
    ChunkName,
    32
);
hex_id!(
    /// The id of a tree: the name of the chunk with its root node. Equal ids mean equal trees,
    /// metadata included.
    TreeId,
    32
);
hex_id!(
    /// The id of a checkpoint: the BLAKE3 hash of its encoded manifest.
    CheckpointId,
    32
);
hex_id!(
    /// The id of a sandbox. Random; kept by restores and moves. A fork gets a new one.
    SandboxId,
    16
);
hex_id!(
    /// The id of an upload. The store keeps its chunks from collection until it ends. Random,
    /// chosen by the client.
    SessionId,
    16
);
hex_id!(
    /// The id of a host. Random, chosen once by the host.
    HostId,
    16
);
hex_id!(
    /// The id of a run of a host's daemon, new at each registration.
    HostRun,
    16
);
number_id!(
    /// The number of a sandbox's current holder. It only grows; commits with a lower one are
    /// refused.
    #[derive(Serialize, Deserialize, ToSchema)]
    #[serde(transparent)]
    Epoch,
    u64
);
number_id!(
    /// The number of a turn. Turn 1 is the sandbox's creation; 0 stands for none.
    #[derive(Serialize, Deserialize, ToSchema)]
    #[serde(transparent)]
    TurnNo,
    u64
);
number_id!(
    /// The id of a store node in its cluster. It is never 0, and no other node ever gets it.
    #[derive(Serialize, Deserialize, ToSchema)]
    #[serde(transparent)]
    NodeId,
    u64
);
number_id!(
    /// The number of a raft group: 0 for the meta group, `i + 1` for shard `i`.
    #[derive(Serialize, Deserialize, ToSchema)]
    #[serde(transparent)]
    GroupId,
    u32
);
number_id!(
    /// The number of a chunk collection. Rounds count from 1; 0 stands for none.
    #[derive(Serialize, Deserialize, ToSchema)]
    #[serde(transparent)]
    GcRound,
    u64
);

impl NodeId {
    /// Reads an id from a message or from raft-rs, where 0 stands for an unknown node.
    pub fn read_optional(number: u64) -> Option<Self> {
        (number != 0).then_some(Self(number))
    }

    /// Returns the number of an id in a message: 0 for an unknown node.
    pub fn write_optional(node: Option<Self>) -> u64 {
        node.map_or(0, |node| node.0)
    }
}

impl GroupId {
    /// The group of the records that concern the whole cluster.
    pub const META: Self = Self(0);
    pub const FIRST_SHARD: Self = Self(1);
}

impl GcRound {
    pub const NONE: Self = Self(0);
    pub const FIRST: Self = Self(1);

    /// Returns the lower of two rounds. `NONE` counts as higher than any round.
    pub fn lower(self, other: Self) -> Self {
        match (self, other) {
            (Self::NONE, round) | (round, Self::NONE) => round,
            (a, b) => a.min(b),
        }
    }
}

/// The id of a dedup domain. Sandboxes of one domain share chunks; domains share nothing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "String", into = "String")]
pub struct DomainId(String);

impl DomainId {
    /// The longest id, in bytes.
    pub(crate) const MAX_LEN: usize = 64;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for DomainId {
    /// The domain of hosts that name no other.
    fn default() -> Self {
        Self("default".to_owned())
    }
}

impl FromStr for DomainId {
    type Err = ParseIdError;

    fn from_str(s: &str) -> Result<Self, ParseIdError> {
        if valid_label(s, Self::MAX_LEN) {
            Ok(Self(s.to_owned()))
        } else {
            Err(ParseIdError::new("domain", s))
        }
    }
}

impl TryFrom<String> for DomainId {
    type Error = ParseIdError;

    fn try_from(s: String) -> Result<Self, ParseIdError> {
        s.parse()
    }
}

impl From<DomainId> for String {
    fn from(d: DomainId) -> String {
        d.0
    }
}

impl fmt::Display for DomainId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Tells whether `s` may name a sandbox, an image or a domain: 1 to `max` of `a-z A-Z 0-9 . _ -`,
/// beginning with a letter or digit.
///
/// The caller splits off the `:tag` of an image.
pub fn valid_label(s: &str, max: usize) -> bool {
    let first_fits = s.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
    first_fits
        && s.len() <= max
        && s.bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_print_and_parse_back() {
        let id = SandboxId([0xab; 16]);
        assert_eq!(id.to_string().parse::<SandboxId>().unwrap(), id);
        assert!("ab".parse::<SandboxId>().is_err());
        assert!("zz".repeat(16).parse::<SandboxId>().is_err());
    }

    #[test]
    fn lower_round_is_the_smaller_one_that_is_not_none() {
        let [none, first, second] = [GcRound::NONE, GcRound::FIRST, GcRound(2)];
        assert_eq!(second.lower(first), first);
        assert_eq!(none.lower(second), second);
        assert_eq!(second.lower(none), second);
        assert_eq!(none.lower(none), none);
    }

    #[test]
    fn labels_are_bounded() {
        assert!(valid_label("a-b_c.9", 64));
        for bad in ["", "-a", "../x", "a/b", "a b", "é"] {
            assert!(!valid_label(bad, 64), "{bad:?}");
        }
        assert!(!valid_label(&"a".repeat(65), 64));
        assert!("a".repeat(65).parse::<DomainId>().is_err());
    }
}
