//! The evidence that a ledger has about a write: whether it may be another one with a new id in its
//! path, and whether a command has sent it. `guards` decides with that.

use std::collections::HashMap;

use tidepool_proto::api::egress::WriteInfo;

use crate::entry::Entry;

/// A method, a host, and a path without its numbers.
type Endpoint<'a> = (&'a str, &'a str, String);

struct Usage<'a> {
    /// More than one write has had the path.
    is_known: bool,
    /// The fewest commands that ran during one of them.
    fewest_commands: &'a [String],
    /// The number of that write.
    witness: u64,
}

/// The use of each endpoint, as far as the ledger knows it.
pub(crate) struct Endpoints<'a>(HashMap<Endpoint<'a>, Usage<'a>>);

impl<'a> Endpoints<'a> {
    pub(crate) fn survey(entries: impl Iterator<Item = &'a Entry>) -> Self {
        let mut endpoints = HashMap::<_, Usage<'a>>::new();
        for Entry { info, dispute, .. } in entries {
            let commands: &[String] = match dispute {
                Some(dispute) if dispute.is_background => &[],
                _ => &info.commands,
            };
            let usage = endpoints
                .entry(name_endpoint(info))
                .and_modify(|usage| usage.is_known = true)
                .or_insert(Usage {
                    is_known: false,
                    fewest_commands: commands,
                    witness: info.number,
                });
            usage.is_known |= dispute.as_ref().is_some_and(|d| d.has_known_path);
            if commands.len() < usage.fewest_commands.len() {
                (usage.fewest_commands, usage.witness) = (commands, info.number);
            }
        }
        Self(endpoints)
    }

    fn find_usage(&self, write: &'a WriteInfo) -> Option<&Usage<'a>> {
        self.0.get(&name_endpoint(write))
    }

    /// Returns the commands that may have sent a write. A process that also writes to the endpoint
    /// while a command does not run is not part of that command.
    fn find_senders(&self, write: &'a WriteInfo) -> &'a [String] {
        let fewest = self.find_usage(write).map(|usage| usage.fewest_commands);
        fewest
            .filter(|fewest| is_subset(fewest, &write.commands))
            .unwrap_or(&write.commands)
    }

    pub(crate) fn is_background(&self, write: &'a WriteInfo) -> bool {
        write.commands.is_empty() || self.find_senders(write).len() < write.commands.len()
    }

    /// Lists one entry for each endpoint that was written to while no command ran.
    pub(crate) fn list_witnesses(&self) -> impl Iterator<Item = u64> {
        let background = self.0.values().filter(|u| u.fewest_commands.is_empty());
        background.map(|usage| usage.witness)
    }

    /// Returns whether one write is of a command, and the other of a process beside it.
    pub(crate) fn have_other_senders(&self, a: &'a WriteInfo, b: &'a WriteInfo) -> bool {
        let (a, b) = (self.find_senders(a), self.find_senders(b));
        a.len() != b.len() && (is_subset(a, b) || is_subset(b, a))
    }

    /// Returns whether `new` may go to the endpoint of `old`. Two paths that commands have used
    /// only once may differ by a random name.
    pub(crate) fn may_be_same(&self, old: &'a WriteInfo, new: &'a WriteInfo) -> bool {
        let are_both_new = || {
            self.find_usage(new).is_none()
                && !self.find_usage(old).is_some_and(|usage| usage.is_known)
                && !self.is_background(old)
        };
        (&old.method, &old.host) == (&new.method, &new.host)
            && (have_same_path(old, new) || are_both_new())
    }
}

pub(crate) fn is_subset(some: &[String], all: &[String]) -> bool {
    some.iter().all(|key| all.contains(key))
}

fn has_digit(text: &str) -> bool {
    text.bytes().any(|b| b.is_ascii_digit())
}

fn name_endpoint(write: &WriteInfo) -> Endpoint<'_> {
    let mut path = String::with_capacity(write.path.len() + 1);
    for segment in write.path.split('/') {
        path.push_str(if has_digit(segment) { "#" } else { segment });
        path.push('/');
    }
    (&write.method, &write.host, path)
}

pub(crate) fn have_same_endpoint(a: &WriteInfo, b: &WriteInfo) -> bool {
    name_endpoint(a) == name_endpoint(b)
}

/// Returns whether two paths differ at most in segments that look like ids.
fn have_same_path(a: &WriteInfo, b: &WriteInfo) -> bool {
    let is_odd = |text: &str| has_digit(text) || text.bytes().any(|b| b.is_ascii_uppercase());
    let is_same = |(a, b): (&str, &str)| {
        a == b || has_digit(a) && has_digit(b) || a.len() == b.len() && (is_odd(a) || is_odd(b))
    };
    let (a, b) = (a.path.split('/'), b.path.split('/'));
    a.clone().count() == b.clone().count() && a.zip(b).all(is_same)
}
