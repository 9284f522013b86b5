//! Profiles of known agents, from `agents.toml`: how each finds the model proxy, and which of its
//! requests and files do not matter. The host's `agent/` and `tidepool run` look them up by name.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Deserialize;

/// The port of the model proxy on the loopback of a sandbox.
pub const PROXY_PORT: u16 = 7422;

/// The variables from which the libraries of the model makers take their URL.
const BASE_URLS: [&str; 6] = [
    "ANTHROPIC_BASE_URL={proxy}/anthropic",
    "ANTHROPIC_API_BASE={proxy}/anthropic",
    "OPENAI_BASE_URL={proxy}/openai/v1",
    "OPENAI_API_BASE={proxy}/openai/v1",
    "GOOGLE_GEMINI_BASE_URL={proxy}/gemini",
    "TIDEPOOL_MODEL_PROXY={proxy}",
];

static PROFILES: LazyLock<BTreeMap<String, AgentProfile>> = LazyLock::new(|| {
    let proxy = format!("http://127.0.0.1:{PROXY_PORT}");
    let fill = |text: &str| text.replace("{proxy}", &proxy);
    let mut profiles: BTreeMap<String, AgentProfile> =
        toml::from_str(&fill(include_str!("../agents.toml"))).expect("agents.toml is valid");
    for profile in profiles.values_mut() {
        profile.env.splice(..0, BASE_URLS.map(fill));
    }
    profiles
});

/// The settings for one agent.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AgentProfile {
    /// The name of its program.
    program: String,
    /// Its first arguments, if no variable can point it to the proxy.
    arguments: Vec<String>,
    /// Variables of its sandbox. A later one overrides an earlier one.
    pub env: Vec<String>,
    /// A request with one of these texts in its instructions is a side task, not a turn. Choosing a
    /// title is an example.
    pub side_tasks: Vec<String>,
    /// Ignore rules for its own bookkeeping.
    pub ignore: Vec<String>,
}

impl AgentProfile {
    /// Finds a profile. The error is a sentence that lists the known ones.
    pub fn find(name: &str) -> Result<&'static Self, String> {
        PROFILES.get(name).ok_or_else(|| {
            let known: Vec<&str> = PROFILES.keys().map(String::as_str).collect();
            let known = known.join(", ");
            format!("no agent named {name:?} is known; choose one of {known}")
        })
    }

    /// Adds the profile's arguments to a command that starts the agent's program.
    pub fn complete_command(&self, argv: &mut Vec<String>) {
        let program = argv.first().and_then(|path| path.rsplit('/').next());
        if program == Some(&self.program) {
            argv.splice(1..1, self.arguments.iter().cloned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ignore::IgnoreRules;

    #[test]
    fn ignore_rules_cover_bookkeeping_and_no_settings() {
        for profile in PROFILES.values() {
            IgnoreRules::new(&profile.ignore).unwrap();
        }
        let claude = IgnoreRules::new(&AgentProfile::find("claude").unwrap().ignore).unwrap();
        assert!(claude.ignores(b"root/.claude/projects/-srv/1.jsonl", false));
        assert!(!claude.ignores(b"srv/.claude/settings.json", false));
        assert!(AgentProfile::find("nobody").is_err());
    }

    #[test]
    fn only_the_agents_program_gets_arguments() {
        let complete = |program: &str| {
            let mut argv = vec![program.to_owned(), "exec".to_owned()];
            let codex = AgentProfile::find("codex").unwrap();
            codex.complete_command(&mut argv);
            argv.join(" ")
        };
        assert!(complete("/bin/codex").contains("base_url=http://127.0.0.1:7422/openai/v1"));
        assert_eq!(complete("echo"), "echo exec");
    }
}
