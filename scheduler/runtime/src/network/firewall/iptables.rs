//! The host's `filter` table of iptables, in both of its implementations.

use super::chains::{Action, Chains, Field, Rule, Test};
use crate::error::Result;
use crate::link_range::LINK_PREFIX;
use crate::network::tools::run_line;

pub(super) const ON_NFTABLES: &str = "iptables-nft";
const LEGACY: &str = "iptables-legacy";
/// Tells our rules from equal ones of the operator.
const MARK: &str = "-m comment --comment tidepool";

pub(crate) struct Filter {
    pub(super) program: &'static str,
    listing: String,
}

/// Lists the rules that let sandboxes out, and only replies in.
pub(super) fn list_rules() -> [String; 2] {
    [
        format!("FORWARD -i {LINK_PREFIX}+ -j ACCEPT"),
        format!("FORWARD -o {LINK_PREFIX}+ -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"),
    ]
}

fn list_marked_rules() -> [String; 2] {
    list_rules().map(|rule| rule.replace("-j", &format!("{MARK} -j")))
}

/// Reads the tables. It omits one whose program is missing, or that only `nft` can read.
pub(crate) async fn read_filters() -> Vec<Filter> {
    // A listing would create the legacy table.
    let legacy = std::fs::read_to_string("/proc/thread-self/net/ip_tables_names");
    let has_legacy = legacy.is_ok_and(|names| names.contains("filter"));
    let mut filters = Vec::new();
    for program in [ON_NFTABLES]
        .into_iter()
        .chain(has_legacy.then_some(LEGACY))
    {
        match run_line(&format!("{program} -w 5 -S")).await {
            Ok(listing) if listing.contains("-P FORWARD") => {
                filters.push(Filter { program, listing })
            }
            other => tracing::debug!(program, error = ?other.err(), "cannot list iptables"),
        }
    }
    filters
}

impl Filter {
    /// Appends our rules if the policy drops. At the end, they override no rule of the operator.
    pub(crate) async fn add_own_rules(&self) -> Result<()> {
        for rule in list_marked_rules() {
            if self.listing.contains("-P FORWARD DROP") && !self.listing.contains(&rule) {
                run_line(&format!("{} -w 5 -A {rule}", self.program)).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn remove_own_rules(&self) -> Result<()> {
        for rule in list_marked_rules() {
            for _ in 0..self.listing.matches(&rule).count() {
                run_line(&format!("{} -w 5 -D {rule}", self.program)).await?;
            }
        }
        Ok(())
    }

    pub(super) fn parse_chains(&self) -> Chains {
        let mut chains = Chains::new();
        for line in self.listing.lines() {
            if let Some((chain, rule)) = line
                .strip_prefix("-A ")
                .and_then(|rest| rest.split_once(' '))
            {
                chains
                    .entry(chain.into())
                    .or_default()
                    .push(parse_rule(rule));
            }
        }
        chains
    }
}

fn parse_rule(text: &str) -> Rule {
    let mut words = shlex::Shlex::new(text).peekable();
    let mut rule = Rule::default();
    loop {
        let is_negated = words.next_if_eq("!").is_some();
        let Some(option) = words.next() else {
            return rule;
        };
        let value = words
            .next_if(|word| !word.starts_with(['-', '!']))
            .unwrap_or_default();
        let field = match &*option {
            "-m" | "--comment" => continue,
            "-j" | "-g" => {
                rule.action = match &*value {
                    "ACCEPT" | "NFQUEUE" => Action::Accept,
                    "DROP" | "REJECT" => Action::Drop,
                    "RETURN" => Action::Return,
                    _ if option == "-g" => Action::Goto(value),
                    // A target such as LOG acts as an empty chain.
                    _ => Action::Jump(value),
                };
                return rule;
            }
            "-i" => Field::InInterface,
            "-o" => Field::OutInterface,
            "-s" => Field::Source,
            "-d" => Field::Destination,
            "-p" => Field::Protocol,
            "--ctstate" | "--state" => Field::State,
            _ => Field::Unknown,
        };
        let values = value.split(',').map(String::from).collect();
        rule.tests.push(Test {
            field,
            values,
            is_negated,
        });
    }
}
