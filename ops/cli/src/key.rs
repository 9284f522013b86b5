//! Idempotency keys: the daemon carries out a repeated request with the same key only once. Used by
//! `exec` and by the commands that create or restore a sandbox.

use clap::Args;
use tidepool_proto::turn::MAX_KEY;

use crate::client::Client;
use crate::failure::Failure;

/// The option of commands that make or restore a sandbox.
#[derive(Debug, Args)]
pub(crate) struct KeyArg {
    /// Idempotency key: a retry with the same key does nothing again
    #[arg(long, value_parser = parse_key)]
    key: Option<String>,
}

impl KeyArg {
    /// Returns the key, or a random one if the client may repeat the request by itself.
    /// Otherwise returns the empty string, which means no key.
    pub(crate) fn choose(self, client: &Client) -> Result<String, Failure> {
        match self.key {
            Some(key) => Ok(key),
            None if client.has_others() => generate_key(),
            None => Ok(String::new()),
        }
    }
}

pub(crate) fn parse_key(text: &str) -> Result<String, String> {
    if text.is_empty() || text.len() > MAX_KEY {
        return Err(format!("a key must have 1 to {MAX_KEY} bytes"));
    }
    if text.chars().any(char::is_control) {
        return Err("a key must not have control characters".to_owned());
    }
    Ok(text.to_owned())
}

/// Quotes a key or a sandbox name for a shell.
pub(crate) fn shell_quote(key: &str) -> String {
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_.:/@%+=,".contains(&b);
    if key.bytes().all(plain) {
        key.to_owned()
    } else {
        format!("'{}'", key.replace('\'', r"'\''"))
    }
}

/// Returns 16 random bytes in hex.
pub(crate) fn generate_key() -> Result<String, Failure> {
    let mut bytes = [0u8; 16];
    let mut filled = 0;
    while filled < bytes.len() {
        let rest = bytes.get_mut(filled..).unwrap_or_default();
        match rustix::rand::getrandom(rest, rustix::rand::GetRandomFlags::empty()) {
            Ok(n) => filled += n,
            Err(rustix::io::Errno::INTR) => {}
            Err(e) => {
                let e = std::io::Error::from(e);
                return Err(Failure::failed(format!(
                    "cannot get random bytes for a key: {e}"
                )));
            }
        }
    }
    Ok(bytes.iter().map(|b| format!("{b:02x}")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_with_over_128_bytes_or_control_characters_is_refused() {
        assert!(parse_key(&"x".repeat(128)).is_ok());
        assert!(parse_key(&"x".repeat(129)).is_err() && parse_key("a\n").is_err());
    }

    #[test]
    fn generated_key_is_random_hex_and_needs_no_quotes() {
        let (a, b) = (generate_key().unwrap(), generate_key().unwrap());
        assert_ne!(a, b);
        assert_eq!(a.len(), 32);
        assert!(a.bytes().all(|b| b.is_ascii_hexdigit()));
        assert_eq!(shell_quote(&a), a);
        assert_eq!(shell_quote("it's $x"), r"'it'\''s $x'");
    }
}
