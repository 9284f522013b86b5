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

/// The variables from which these libraries take their key, by the name of the service.
const KEY_VARIABLES: [(&str, &str); 6] = [
    ("anthropic", "ANTHROPIC_API_KEY"),
    ("azure", "AZURE_OPENAI_API_KEY"),
    ("bedrock", "AWS_BEARER_TOKEN_BEDROCK"),
    ("gemini", "GEMINI_API_KEY"),
    ("openai", "OPENAI_API_KEY"),
    ("openrouter", "OPENROUTER_API_KEY"),
];

/// As [`BASE_URLS`], for services that a sandbox has only if they are configured.
const SERVICE_URLS: [(&str, &str); 6] = [
    ("azure", "AZURE_OPENAI_ENDPOINT={proxy}/azure"),
    ("bedrock", "ANTHROPIC_BEDROCK_BASE_URL={proxy}/bedrock"),
    (
        "bedrock",
        "AWS_ENDPOINT_URL_BEDROCK_RUNTIME={proxy}/bedrock",
    ),
    ("openrouter", "OPENROUTER_API_BASE={proxy}/openrouter/v1"),
    ("vertex", "ANTHROPIC_VERTEX_BASE_URL={proxy}/vertex/v1"),
    ("vertex", "GOOGLE_VERTEX_BASE_URL={proxy}/vertex"),
];

fn fill_in_proxy(text: &str) -> String {
    text.replace("{proxy}", &format!("http://127.0.0.1:{PROXY_PORT}"))
}

/// Lists the variables that lead libraries to a service, and give them `key` if there is one.
pub fn list_service_variables(service: &str, key: Option<&str>) -> Vec<String> {
    let urls = SERVICE_URLS.iter().filter(|(name, _)| *name == service);
    let keys = KEY_VARIABLES.iter().filter(|(name, _)| *name == service);
    let keys = keys.filter_map(|(_, variable)| Some(format!("{variable}={}", key?)));
    urls.map(|(_, url)| fill_in_proxy(url))
        .chain(keys)
        .collect()
}

static PROFILES: LazyLock<BTreeMap<String, AgentProfile>> = LazyLock::new(|| {
    let text = fill_in_proxy(include_str!("../agents.toml"));
    let mut profiles: BTreeMap<String, AgentProfile> =
        toml::from_str(&text).expect("agents.toml is valid");
    for profile in profiles.values_mut() {
        profile.env.splice(..0, BASE_URLS.map(fill_in_proxy));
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
    /// The variables that may hold its key. `{key}` in an argument stands for the first one that
    /// the command sets, or else for the first one.
    key_variables: Vec<String>,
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

    /// Adds the profile's arguments to a command that starts the agent's program with `env`.
    pub fn complete_command(&self, argv: &mut Vec<String>, env: &[String]) {
        let program = argv.first().and_then(|path| path.rsplit('/').next());
        if program != Some(&self.program) {
            return;
        }
        let set = || env.iter().filter_map(|variable| variable.split_once('='));
        let is_set = |name: &&String| set().any(|(n, value)| n == *name && !value.is_empty());
        let key = self.key_variables.iter().find(is_set);
        let key = key.or(self.key_variables.first()).map_or("", |name| name);
        argv.splice(1..1, self.arguments.iter().map(|a| a.replace("{key}", key)));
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
    fn codex_reads_the_key_variable_that_is_set() {
        for (env, expected) in [
            ("A=b", "OPENAI_API_KEY"),
            ("CODEX_API_KEY=k", "CODEX_API_KEY"),
            ("CODEX_API_KEY=k OPENAI_API_KEY=", "CODEX_API_KEY"),
            ("CODEX_API_KEY=k OPENAI_API_KEY=k", "OPENAI_API_KEY"),
        ] {
            let env: Vec<String> = env.split(' ').map(Into::into).collect();
            let (codex, mut argv) = (AgentProfile::find("codex").unwrap(), vec!["codex".into()]);
            codex.complete_command(&mut argv, &env);
            assert!(
                argv.join(" ").contains(&format!("env_key={expected} ")),
                "{env:?}"
            );
        }
    }

    #[test]
    fn only_the_agents_program_gets_arguments() {
        let complete = |program: &str| {
            let mut argv = vec![program.to_owned(), "exec".to_owned()];
            let codex = AgentProfile::find("codex").unwrap();
            codex.complete_command(&mut argv, &[]);
            argv.join(" ")
        };
        assert!(complete("/bin/codex").contains("base_url=http://127.0.0.1:7422/openai/v1"));
        assert_eq!(complete("echo"), "echo exec");
    }
}
