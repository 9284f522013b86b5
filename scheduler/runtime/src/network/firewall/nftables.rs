//! Reads the host's nftables, in the format of libnftables-json(5).

use super::chains::{Action, Chains, Field, Rule, Test};
use crate::error::{Context, Result, blocking};
use crate::network::tools::run_line;
use serde_json::Value;
use std::collections::HashMap;

#[derive(Default)]
pub(crate) struct Ruleset {
    /// By family and name, such as `inet filter`.
    pub(super) tables: HashMap<String, Chains>,
    pub(super) forward_hooks: Vec<ForwardHook>,
}

/// A chain that all forwarded IPv4 packets enter.
pub(super) struct ForwardHook {
    pub(super) table: String,
    pub(super) chain: String,
    pub(super) drops_by_default: bool,
}

impl Ruleset {
    pub(crate) async fn read() -> Result<Self> {
        // Without the elements of named sets, which can be millions.
        let json = run_line("nft --json --terse list ruleset").await?;
        blocking(move || Self::parse(&json).context(|| "cannot parse the host's nftables".into()))
            .await
    }

    fn parse(json: &str) -> serde_json::Result<Self> {
        let (document, mut ruleset) = (serde_json::from_str::<Value>(json)?, Self::default());
        for (kind, item) in as_list(&document["nftables"])
            .iter()
            .filter_map(split_object)
        {
            let family = as_text(&item["family"]);
            if !matches!((kind, family), ("chain" | "rule", "ip" | "inet")) {
                continue;
            }
            let table = format!("{family} {}", as_text(&item["table"]));
            let chains = ruleset.tables.entry(table.clone()).or_default();
            if kind == "rule" {
                let chain = chains.entry(as_text(&item["chain"]).into()).or_default();
                chain.extend(parse_rule(as_list(&item["expr"])));
            } else if item["hook"] == "forward" {
                ruleset.forward_hooks.push(ForwardHook {
                    table,
                    chain: as_text(&item["name"]).into(),
                    drops_by_default: item["policy"] == "drop",
                });
            }
        }
        Ok(ruleset)
    }
}

/// Returns one rule, or one for each entry of a verdict map.
fn parse_rule(statements: &[Value]) -> Vec<Rule> {
    let mut rule = Rule::default();
    for statement in statements {
        match split_object(statement) {
            Some(("match", test)) => rule.tests.push(parse_test(
                &test["left"],
                as_text(&test["op"]),
                &test["right"],
            )),
            Some(("vmap", map)) if map["data"]["set"].is_array() => {
                let expand = |entry: &Value| {
                    let mut tests = rule.tests.clone();
                    tests.push(parse_test(&map["key"], "==", &entry[0]));
                    Rule {
                        tests,
                        action: parse_action(&entry[1]).unwrap_or_default(),
                    }
                };
                return as_list(&map["data"]["set"]).iter().map(expand).collect();
            }
            Some(("counter" | "log", _)) => {}
            _ => match parse_action(statement) {
                Some(action) => rule.action = action,
                None => rule.tests.push(Test::default()),
            },
        }
    }
    vec![rule]
}

fn parse_action(statement: &Value) -> Option<Action> {
    let (kind, details) = split_object(statement)?;
    Some(match kind {
        // A queue or a named map may accept.
        "accept" | "queue" | "vmap" => Action::Accept,
        "drop" | "reject" => Action::Drop,
        "return" => Action::Return,
        "jump" => Action::Jump(as_text(&details["target"]).into()),
        "goto" => Action::Goto(as_text(&details["target"]).into()),
        _ => return None,
    })
}

fn parse_test(left: &Value, operator: &str, right: &Value) -> Test {
    let name = match split_object(left) {
        Some(("payload", part)) => (as_text(&part["protocol"]), as_text(&part["field"])),
        Some((kind, part)) => (kind, as_text(&part["key"])),
        None => return Test::default(),
    };
    let values = as_list(right.get("set").unwrap_or(right));
    let values: Option<Vec<String>> = values.iter().map(parse_value).collect();
    let field = match name {
        ("ip6" | "icmp" | "icmpv6" | "udp", _) => Field::OfOtherProtocol,
        _ if values.is_none() || !matches!(operator, "==" | "!=" | "in") => Field::Unknown,
        ("meta", "iifname" | "iif") => Field::InInterface,
        ("meta", "oifname" | "oif") => Field::OutInterface,
        ("ip", "saddr") => Field::Source,
        ("ip", "daddr") => Field::Destination,
        ("ip", "protocol") | ("meta", "l4proto" | "nfproto") => Field::Protocol,
        ("ct", "state" | "status") => Field::State,
        _ => Field::Unknown,
    };
    Test {
        field,
        values: values.unwrap_or_default(),
        is_negated: operator == "!=",
    }
}

fn parse_value(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => (!text.starts_with('@')).then(|| text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => value
            .get("prefix")
            .map(|net| format!("{}/{}", as_text(&net["addr"]), net["len"])),
    }
}

/// Returns the only key of an object, which names its kind, with the value.
fn split_object(value: &Value) -> Option<(&str, &Value)> {
    let (kind, details) = value.as_object()?.iter().next()?;
    Some((kind, details))
}

/// A single value stands for a list of one.
fn as_list(value: &Value) -> &[Value] {
    value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn as_text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
