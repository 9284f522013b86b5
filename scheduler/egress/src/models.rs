//! The preset `@models` of a policy's `repeatable`: the calls of model APIs that only generate.

use crate::target::Pattern;

pub(crate) const PRESET: &str = "@models";
const HOSTS: [&str; 11] = [
    "aiplatform.googleapis.com",
    "api.anthropic.com",
    "api.deepseek.com",
    "api.groq.com",
    "api.mistral.ai",
    "api.openai.com",
    "api.together.xyz",
    "api.x.ai",
    "generativelanguage.googleapis.com",
    "openrouter.ai",
    "*.openai.azure.com",
];
/// The ends of their paths. Batches, files and threads are not among them.
const CALLS: [&str; 9] = [
    "/completions",
    "/responses",
    "/embeddings",
    "/v1/messages",
    "/v1/messages/count_tokens",
    ":generateContent",
    ":streamGenerateContent",
    ":countTokens",
    ":embedContent",
];

/// Returns the hosts of `@models` or `@models=HOST`.
pub(crate) fn parse_preset(text: &str) -> Result<Vec<Pattern>, String> {
    match text.split_once('=') {
        None if text == PRESET => HOSTS.into_iter().map(Pattern::parse).collect(),
        Some((PRESET, host)) => Ok(vec![Pattern::parse(host)?]),
        _ => Err(format!(
            "\"{text:.80}\" is no preset: write {PRESET} or {PRESET}=HOST"
        )),
    }
}

pub(crate) fn is_model_call(path: &str) -> bool {
    CALLS.iter().any(|end| path.ends_with(end))
}

#[cfg(test)]
mod tests {
    use tidepool_proto::api::egress::EgressPolicy;

    use crate::rules::{Repeatable, Rules};
    use crate::target::Destination;

    fn parse_rules(repeatable: &[&str]) -> Result<Rules, String> {
        Rules::parse(&EgressPolicy {
            repeatable: repeatable.iter().map(|text| text.to_string()).collect(),
            ..EgressPolicy::default()
        })
    }

    #[test]
    fn preset_has_only_the_generating_calls_of_its_hosts() {
        let rules = parse_rules(&["a.test/beat", "@models", "@models=llm.test"]).unwrap();
        let (call, write) = (Some(Repeatable::ModelCall), Some(Repeatable::Write));
        for (host, is_post, path, expected) in [
            ("a.test", false, "/beat/7", write),
            ("a.test", true, "/beats", None),
            ("a.test", true, "/v1/messages", None),
            ("api.anthropic.com", true, "/v1/messages", call),
            ("api.anthropic.com", true, "/v1/messages/batches", None),
            ("api.openai.com", true, "/v1/threads/t/messages", None),
            ("api.openai.com", false, "/v1/responses", None),
            ("llm.test", true, "/v1/chat/completions", call),
        ] {
            let to = Destination {
                name: Some(host.into()),
                address: "192.0.2.7:443".parse().unwrap(),
            };
            let found = rules.find_repeatable(&to, is_post, path);
            assert_eq!(found, expected, "{host}{path}");
        }
        assert!(parse_rules(&["@model"]).is_err());
    }
}
