//! Idempotency keys: the daemon carries out a repeated request with the same key only once. Used by
//! `exec` and by the commands that create or restore a sandbox.

use clap::Args;
use tidepool_proto::turn::MAX_KEY;

use crate::client::Client;

/// The option of commands that make or restore a sandbox.
#[derive(Debug, Args)]
pub(crate) struct KeyArg {
    /// Idempotency key: a retry with the same key returns the first result and changes nothing
    #[arg(long, value_parser = parse_key)]
    key: Option<String>,
}

impl KeyArg {
    pub(crate) fn choose(self, client: &Client) -> String {
        client.host.choose_key(self.key)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_with_over_128_bytes_or_control_characters_is_refused() {
        assert!(parse_key(&"x".repeat(128)).is_ok());
        assert!(parse_key(&"x".repeat(129)).is_err() && parse_key("a\n").is_err());
    }

    #[test]
    fn generated_key_needs_no_quotes() {
        let a = tidepool_host_client::generate_key();
        assert_eq!(shell_quote(&a), a);
        assert_eq!(shell_quote("it's $x"), r"'it'\''s $x'");
    }
}
