//! Follows a sandbox's TCP connection to the outside through the chains of a firewall, without IO.
//!
//! A rule with an unknown test may accept, but never drops. So doubt raises no alarm.

use crate::link_range::{LINK_PREFIX, parse_network};
use ipnet::Ipv4Net;
use std::collections::HashMap;

/// The kernel's limit for nested jumps.
const MAX_DEPTH: usize = 16;

/// The chains of one table, by name.
pub(super) type Chains = HashMap<String, Vec<Rule>>;

#[derive(Clone, Default)]
pub(super) struct Rule {
    pub(super) tests: Vec<Test>,
    pub(super) action: Action,
}

#[derive(Clone, Default)]
pub(super) enum Action {
    #[default]
    Continue,
    Accept,
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

/// Holds if the field has one of the values.
#[derive(Clone, Default)]
pub(super) struct Test {
    pub(super) field: Field,
    pub(super) values: Vec<String>,
    pub(super) is_negated: bool,
}

#[derive(Clone, Copy, Default)]
pub(super) enum Field {
    InInterface,
    OutInterface,
    Source,
    Destination,
    Protocol,
    /// The state or the status in connection tracking.
    State,
    /// Any field of a protocol that the packet does not have.
    OfOtherProtocol,
    #[default]
    Unknown,
}

#[derive(Clone, Copy)]
pub(super) struct Connection<'a> {
    pub(super) source: Ipv4Net,
    /// The interface to the outside, if it is known.
    pub(super) uplink: Option<&'a str>,
}

impl Connection<'_> {
    /// Returns whether a chain certainly drops the first packet or its reply.
    pub(super) fn is_dropped(self, chains: &Chains, start: &str, drops_by_default: bool) -> bool {
        [false, true].into_iter().any(|is_reply| {
            let packet = Packet {
                connection: self,
                is_reply,
            };
            match packet.follow(chains, start, 0) {
                Fate::MayPass => false,
                Fate::Dropped => true,
                Fate::Undecided => drops_by_default,
            }
        })
    }
}

#[derive(PartialEq)]
enum Fate {
    MayPass,
    Dropped,
    Undecided,
}

struct Packet<'a> {
    connection: Connection<'a>,
    is_reply: bool,
}

impl Packet<'_> {
    fn follow(&self, chains: &Chains, name: &str, depth: usize) -> Fate {
        let mut may_have_returned = false;
        for rule in chains
            .get(name)
            .filter(|_| depth < MAX_DEPTH)
            .into_iter()
            .flatten()
        {
            let results = Vec::from_iter(rule.tests.iter().map(|test| self.check(test)));
            if results.contains(&Some(false)) {
                continue;
            }
            let fate = match &rule.action {
                Action::Continue => continue,
                Action::Accept => Fate::MayPass,
                Action::Drop => Fate::Dropped,
                Action::Return => Fate::Undecided,
                Action::Jump(next) | Action::Goto(next) => self.follow(chains, next, depth + 1),
            };
            match fate {
                Fate::MayPass => return fate,
                Fate::Undecided if matches!(rule.action, Action::Jump(_)) => {}
                _ if results.contains(&None) => may_have_returned |= fate == Fate::Undecided,
                _ if may_have_returned => break,
                _ => return fate,
            }
        }
        Fate::Undecided
    }

    /// Returns nothing if the result is unknown.
    fn check(&self, test: &Test) -> Option<bool> {
        match test.field {
            Field::Unknown => return None,
            Field::OfOtherProtocol => return Some(false),
            _ => {}
        }
        let results = Vec::from_iter(
            test.values
                .iter()
                .map(|value| self.has_value(test.field, value)),
        );
        let has_one = results.contains(&Some(true));
        (has_one || !results.contains(&None)).then_some(has_one != test.is_negated)
    }

    fn has_value(&self, field: Field, value: &str) -> Option<bool> {
        let matches_name = |name: &str| match value.strip_suffix(['*', '+']) {
            Some(start) => name.starts_with(start),
            None => name == value,
        };
        match (field, self.is_reply) {
            (Field::InInterface, false) | (Field::OutInterface, true) => {
                Some(matches_name(LINK_PREFIX))
            }
            (Field::InInterface | Field::OutInterface, _) => match self.connection.uplink {
                Some(uplink) => Some(matches_name(uplink)),
                None => (value == "lo" || value.starts_with(LINK_PREFIX)).then_some(false),
            },
            (Field::Source, false) | (Field::Destination, true) => {
                Some(parse_network(value)?.contains(&self.connection.source))
            }
            // The other end is some public address.
            (Field::Source | Field::Destination, _) => {
                let start = parse_network(value)?.network();
                (start.is_private() || start.is_link_local()).then_some(false)
            }
            (Field::Protocol, _) => Some(matches!(value, "tcp" | "6" | "ipv4")),
            (Field::State, _) => match &*value.to_ascii_lowercase() {
                "new" => Some(!self.is_reply),
                "established" => Some(self.is_reply),
                "related" | "invalid" | "untracked" | "dnat" => Some(false),
                _ => None,
            },
            (Field::OfOtherProtocol | Field::Unknown, _) => None,
        }
    }
}
