//! The names of a team's objects, and the text of its tokens. Hosts, the E2B gateway and clients
//! share these rules: see `docs/design/82-teams.md`.

use std::fmt;
use std::str::FromStr;

use ring::digest::{SHA256, digest};

/// Stands between a team and a name. No name of a sandbox, an image or a secret has it.
pub const SEPARATOR: char = '~';
pub const MAX_TEAM_BYTES: usize = 24;
/// Begins the names of the images in the build cache. Their team follows it.
pub const BUILD_CACHE_PREFIX: &str = ".build-";
/// Begins the keys of a domain's rows that hold tokens.
pub const TOKEN_ROWS: &str = "token/";
/// Some releases of E2B's SDKs refuse a key of any other form.
const TOKEN_PREFIX: &str = "e2b_";

/// A team's name is also a part of the host names of its E2B sandboxes.
pub fn is_team_name(name: &str) -> bool {
    let is_valid = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-');
    name.len() <= MAX_TEAM_BYTES
        && name.starts_with(|c: char| c.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.bytes().all(is_valid)
}

/// Splits a full name into its team and its short name.
pub fn split_team(name: &str) -> (Option<&str>, &str) {
    match name.split_once(SEPARATOR) {
        Some((team, short)) if is_team_name(team) => (Some(team), short),
        _ => (None, name),
    }
}

pub fn find_team(name: &str) -> Option<&str> {
    split_team(name).0
}

pub fn strip_team(name: &str) -> &str {
    split_team(name).1
}

/// Returns the full name for a name that a team has written. It is always one of that team.
pub fn qualify(team: Option<&str>, name: &str) -> String {
    match team {
        Some(team) if find_team(name) != Some(team) => format!("{team}{SEPARATOR}{name}"),
        _ => name.to_owned(),
    }
}

pub fn find_image_team(name: &str) -> Option<&str> {
    find_team(name.strip_prefix(BUILD_CACHE_PREFIX).unwrap_or(name))
}

/// As [`qualify`], but an image of the team's build cache keeps its name.
pub fn qualify_image(team: Option<&str>, name: &str) -> String {
    qualify(
        team.filter(|team| find_image_team(name) != Some(team)),
        name,
    )
}

/// Returns whether a caller sees the object with this full name. One without a team sees all.
pub fn is_visible(team: Option<&str>, name: &str) -> bool {
    team.is_none() || find_team(name) == team
}

/// The credential of a team's member.
#[derive(Clone)]
pub struct Token {
    pub id: [u8; 8],
    pub secret: [u8; 20],
    /// The result of [`digest_authority`], by which a client recognises the hosts.
    pub authority: [u8; 16],
}

/// Digests the certificate of a cluster's authority.
pub fn digest_authority(pem: &str) -> [u8; 16] {
    let hash = digest(&SHA256, pem.as_bytes());
    std::array::from_fn(|i| hash.as_ref()[i])
}

impl Token {
    pub fn reveal(&self) -> String {
        let bytes = [&self.id[..], &self.secret, &self.authority].concat();
        format!("{TOKEN_PREFIX}{}", hex::encode(bytes))
    }

    /// Returns whether the token was made under this authority. The host that made it may have had
    /// the certificate with other line ends.
    pub fn is_of_authority(&self, pem: &str) -> bool {
        let lines = Vec::from_iter(pem.trim().lines());
        let respell = |end| [lines.join(end), lines.join(end) + end];
        let spellings = ["\n", "\r\n"].into_iter().flat_map(respell);
        (spellings.chain([pem.to_owned()])).any(|text| digest_authority(&text) == self.authority)
    }

    fn decode(text: &str) -> Option<Self> {
        let bytes = hex::decode(text.strip_prefix(TOKEN_PREFIX)?).ok()?;
        let (id, rest) = bytes.split_first_chunk()?;
        let (secret, authority) = rest.split_first_chunk()?;
        Some(Self {
            id: *id,
            secret: *secret,
            authority: authority.try_into().ok()?,
        })
    }
}

impl FromStr for Token {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::decode(text.trim_start_matches('\u{feff}').trim())
            .ok_or("a token is e2b_ and 88 hex digits, as `tidepool token create` prints it")
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token({})", hex::encode(self.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qualified_name_belongs_to_its_team_whatever_the_team_wrote() {
        for name in [
            "",
            "~",
            "web",
            "red~web",
            "blue~web",
            "red-2~web",
            "Red~web",
        ] {
            assert_eq!(
                find_team(&qualify(Some("red"), name)),
                Some("red"),
                "{name}"
            );
        }
        assert_eq!(qualify(Some("red"), "red~web"), "red~web");
        assert_eq!(strip_team(&qualify(Some("red"), "blue~web")), "blue~web");
    }

    #[test]
    fn token_fits_its_authority_with_any_line_ends_and_no_other() {
        let spellings = ["a\nb\n", "a\r\nb\r\n", "a\nb"];
        for made_under in spellings {
            let token = Token {
                id: [0; 8],
                secret: [0; 20],
                authority: digest_authority(made_under),
            };
            assert!(spellings.iter().all(|pem| token.is_of_authority(pem)));
            assert!(!token.is_of_authority("a\nc\n"));
        }
    }

    #[test]
    fn token_from_a_windows_file_is_read_and_a_cut_one_is_refused() {
        let text = format!("e2b_{}", "0f".repeat(44));
        let token: Token = format!("\u{feff}{text}\r\n").parse().unwrap();
        assert_eq!(token.reveal(), text);
        assert!(text[..90].parse::<Token>().is_err());
        assert!(format!("{text}00").parse::<Token>().is_err());
    }
}
