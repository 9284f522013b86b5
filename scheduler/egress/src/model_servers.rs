//! The servers whose steps end turns: the setting `model_at` of a sandbox, a team or a host.

pub use tidepool_proto::addresses::Reach;
use tidepool_proto::addresses::is_public;

use crate::models::{PRESET, parse_preset};
use crate::target::{Hosts, Pattern};

const NO_SERVER: &str = "none";

const MAX_SERVERS: usize = 32;

#[derive(Debug, Clone)]
pub(crate) struct ModelServer {
    pub(crate) pattern: Pattern,
    pub(crate) reach: Reach,
    /// It is one of the well-known providers, which are only reached by their names.
    pub(crate) is_preset: bool,
}

/// The model servers of one sandbox, in parsed form.
#[derive(Debug, Clone, Default)]
pub struct ModelServers(pub(crate) Vec<ModelServer>);

impl ModelServers {
    /// `choose_reach` gets the text of each server.
    pub fn parse(texts: &[String], choose_reach: impl Fn(&str) -> Reach) -> Result<Self, String> {
        if texts.len() > MAX_SERVERS {
            return Err(format!("name at most {MAX_SERVERS} model servers"));
        }
        let mut servers = Vec::new();
        for text in texts {
            let is_preset = text == PRESET;
            let (patterns, reach) = if is_preset {
                (parse_preset(text)?, Reach::Public)
            } else {
                (vec![parse_server(text)?], choose_reach(text))
            };
            let build = |pattern| ModelServer {
                pattern,
                reach,
                is_preset,
            };
            servers.extend(patterns.into_iter().map(build));
        }
        Ok(Self(servers))
    }
}

/// Checks the setting of a sandbox, a team or a host.
pub fn check_model_servers(texts: &[String]) -> Result<(), String> {
    if texts.iter().any(|text| text == NO_SERVER) {
        return Err(format!(
            "`{NO_SERVER}` means no model server, and cannot stand beside one"
        ));
    }
    ModelServers::parse(texts, |_| Reach::Public).map(drop)
}

/// Returns a list without the word for no server, if that is its only entry.
pub fn list_named_servers(texts: &[String]) -> &[String] {
    if texts == [NO_SERVER] { &[] } else { texts }
}

/// Returns whether a server is named by an address that is not public.
pub fn names_private_address(text: &str) -> bool {
    let hosts = Pattern::parse(text).map(|pattern| pattern.hosts);
    matches!(hosts, Ok(Hosts::Range(range)) if !is_public(range.addr().into()))
}

/// Explains a text that is no pattern, unless it is a URL.
fn name_fault(text: &str) -> Option<&'static str> {
    let port = text.rsplit_once(':').map_or("", |(_, port)| port);
    if text.contains(',') {
        Some("give each server as a value of its own, without commas")
    } else if text.contains('/') {
        None
    } else if text.matches(':').count() > 1 {
        Some("sandboxes have no IPv6; name an IPv4 address or a name that has one")
    } else if port.parse::<u64>().is_ok_and(|n| !(1..=65535).contains(&n)) {
        Some("a port is a number from 1 to 65535")
    } else {
        None
    }
}

fn parse_server(text: &str) -> Result<Pattern, String> {
    let refuse = |why: &str| format!("\"{text:.80}\" cannot name a model server: {why}");
    let advice = format!("write HOST or HOST:PORT without a scheme or a path, or {PRESET}");
    let pattern = Pattern::parse(text);
    let pattern = pattern.map_err(|_| refuse(name_fault(text).unwrap_or(&advice)))?;
    let is_inner = match &pattern.hosts {
        Hosts::Below(end) if end.is_empty() => return Err(refuse(&advice)),
        Hosts::Range(range) if range.prefix_len() < 8 => return Err(refuse(&advice)),
        Hosts::Range(range) => range.addr().is_loopback() || range.addr().is_unspecified(),
        Hosts::Name(name) => name == "localhost",
        Hosts::Below(_) => false,
    };
    if is_inner {
        return Err(refuse(
            "that address stays inside the sandbox; name an address of the server's machine",
        ));
    }
    if matches!(pattern.hosts, Hosts::Range(range) if range.addr().is_link_local()) {
        return Err(refuse("no sandbox reaches a link-local address"));
    }
    Ok(pattern)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_its_cause() {
        for (text, cause) in [
            ("a:80,b:80", "commas"),
            ("[fd00::1]:80", "IPv6"),
            ("gpu:82000", "65535"),
            ("http://gpu:80", "scheme"),
        ] {
            let refusal = check_model_servers(&[text.into()]).unwrap_err();
            assert!(refusal.contains(cause), "{refusal}");
        }
    }

    #[test]
    fn preset_stays_public_and_unreachable_servers_are_refused() {
        let texts = ["@models", "10.0.0.5:8200"].map(String::from);
        let servers = ModelServers::parse(&texts, |_| Reach::Host).unwrap().0;
        let (own, preset) = servers.split_last().unwrap();
        assert_eq!(own.reach, Reach::Host);
        assert!(!preset.is_empty() && preset.iter().all(|s| s.reach == Reach::Public));
        for bad in [
            "*",
            "0.0.0.0/0",
            "http://gpu:8000",
            "gpu:8000/v1",
            "localhost:8000",
            "127.0.0.1",
            "169.254.1.1",
            "@models=gpu",
            "",
        ] {
            assert!(check_model_servers(&[bad.into()]).is_err(), "{bad}");
        }
        assert!(names_private_address("10.0.0.5:8200") && !names_private_address("192.0.2.7"));
    }
}
