//! The rules by which a new write is sent, replayed or refused. `book` applies the verdict, and
//! `docs/design/81-egress.md` has the reasons.

use std::collections::BTreeMap;

use tidepool_proto::api::egress::{Resolution, WriteState};

use crate::entry::{Dispute, Entry, Guard};
use crate::refusal::Refusal;
use crate::resemblance::{Endpoints, have_same_endpoint, is_subset};

pub(crate) enum Verdict {
    Replay(u64),
    /// The write may undo the listed unseen ones, so their responses get out of date.
    Send(Vec<u64>),
    /// The listed entries wait for a decision from now on.
    Refuse(Refusal, Vec<(u64, Dispute)>),
}

/// The new writes that an entry holds back.
#[derive(Clone, Copy)]
enum Reach {
    Equal,
    /// Those to its endpoint that differ only in ids and times.
    Alike,
    Endpoint,
    /// Only entries of release 0.4 reach so far.
    Host,
}

/// The parts of a book that guard.
pub(crate) struct Guards<'a> {
    pub(crate) sandbox: &'a str,
    pub(crate) entries: &'a BTreeMap<u64, Entry>,
    pub(crate) unseen: &'a BTreeMap<u64, Guard>,
    pub(crate) open: &'a BTreeMap<u64, usize>,
}

impl<'a> Guards<'a> {
    pub(crate) fn judge(&self, new: &'a Entry) -> Verdict {
        let is_replayable = |(old, guard): &(&Entry, Guard)| {
            guard.replays
                && old.info.state == WriteState::Answered
                && (old.has_response || old.was_deferred)
                && old.is_equal(new)
        };
        if let Some((old, _)) = self.list_undecided().find(is_replayable) {
            return Verdict::Replay(old.info.number);
        }
        let reaches = |old| Some((old, self.find_reach(old)?));
        let guarding = Vec::from_iter(self.entries.values().filter_map(reaches));
        if guarding.is_empty() {
            return Verdict::Send(Vec::new());
        }
        if let Some((old, _)) = guarding.iter().find(|(old, _)| old.is_equal(new)) {
            return self.refuse(&[*old], new);
        }
        let endpoints = Endpoints::survey(self.entries.values());
        let holding = guarding
            .iter()
            .filter(|(old, reach)| is_within(*reach, old, new, &endpoints));
        let mut holding = Vec::from_iter(holding.map(|(old, _)| *old));
        holding.sort_by_key(|old| old.info.path != new.info.path);
        if !holding.is_empty() {
            return self.refuse(&holding, new);
        }
        if let Some(refusal) = self.check_retry_of_command(new, &endpoints) {
            return Verdict::Refuse(refusal, Vec::new());
        }
        let outdated = self.list_undecided().filter(|(old, _)| {
            old.info.host == new.info.host && !endpoints.have_other_senders(&old.info, &new.info)
        });
        Verdict::Send(outdated.map(|(old, _)| old.info.number).collect())
    }

    /// Lists the unseen entries that nobody has decided about.
    pub(crate) fn list_undecided(&self) -> impl Iterator<Item = (&'a Entry, Guard)> + use<'a> {
        let entries = self.entries;
        let unseen = self.unseen.iter().map(|(n, guard)| (&entries[n], *guard));
        unseen.filter(|(old, _)| old.info.resolution.is_none())
    }

    fn find_reach(&self, old: &Entry) -> Option<Reach> {
        let (number, is_of_0_4) = (old.info.number, old.content.is_none());
        let is_unknown = old.info.state == WriteState::Unknown && !self.open.contains_key(&number);
        let guard = self.unseen.get(&number).copied();
        match (old.info.resolution, guard) {
            (Some(Resolution::Repeat), _) => None,
            (_, None) if !is_unknown => None,
            (Some(Resolution::Done), _) => Some(Reach::Equal),
            (None, Some(Guard::EXPECTED)) if is_of_0_4 => Some(Reach::Host),
            (None, _) if is_of_0_4 && is_unknown => Some(Reach::Endpoint),
            (None, Some(guard)) if guard.is_wide => Some(Reach::Endpoint),
            (None, Some(_)) => Some(Reach::Alike),
            (None, None) => Some(Reach::Equal),
        }
    }

    /// A refusal makes an agent try the whole command again. So while one write of a command
    /// waits, its other writes are not sent again either.
    fn check_retry_of_command(&self, new: &'a Entry, endpoints: &Endpoints<'a>) -> Option<Refusal> {
        if endpoints.is_background(&new.info) {
            return None;
        }
        let unseen = self.list_undecided().map(|(old, _)| old);
        let waiting = unseen.filter(|old| old.is_disputed() && !endpoints.is_background(&old.info));
        let by_commands = BTreeMap::from_iter(waiting.map(|old| (&old.info.commands, old)));
        self.entries.values().find_map(|old| {
            let waiting = by_commands.get(&old.info.commands)?;
            let goes_on = is_subset(&old.info.commands, &new.info.commands) && !old.was_replayed;
            let has_left = old.may_have_left() && old.info.resolution.is_none();
            let is_held = has_left && !goes_on && is_within(Reach::Alike, old, new, endpoints);
            is_held.then(|| {
                let text = format!(
                    "not sent: this may repeat {}, whose command waits at write {}; {}",
                    old.info,
                    waiting.info.number,
                    self.describe_remedy(waiting)
                );
                Refusal::of_write(
                    if old.is_equal(new) {
                        "answered"
                    } else {
                        "differs"
                    },
                    text,
                )
            })
        })
    }

    /// The refusal names the first of the entries that hold the write back.
    fn refuse(&self, holding: &[&Entry], new: &Entry) -> Verdict {
        let (old, info) = (holding[0], &holding[0].info);
        let (effect, cause) = match (info.state, old.is_equal(new)) {
            _ if info.resolution.is_some() => (
                "answered",
                format!("not sent again: {info} is resolved as done"),
            ),
            (WriteState::Unknown, true) => (
                "unknown",
                format!("not sent: the outcome of {info} is unknown, and this write equals it"),
            ),
            (WriteState::Unknown, false) => (
                "unknown",
                format!(
                    "not sent: the outcome of {info} is unknown, and this write differs from it \
                     in {}",
                    describe_difference(old, new)
                ),
            ),
            (_, true) => {
                let is_kept = old.has_response || old.was_deferred;
                let why = if is_kept {
                    "may be out of date"
                } else {
                    "is not kept"
                };
                let status = info.status.unwrap_or_default();
                let text = format!(
                    "not sent again: {info} got status {status} before a restore, and its response \
                     {why}"
                );
                ("answered", text)
            }
            (_, false) => (
                "differs",
                format!(
                    "not sent: this write may repeat {info}, which left before a restore, but \
                     differs in {}",
                    describe_difference(old, new)
                ),
            ),
        };
        let text = format!("{cause}; {}", self.describe_remedy(old));
        let undecided = holding.iter().filter(|old| old.info.resolution.is_none());
        let disputes = undecided.map(|old| (old.info.number, extend_dispute(old, new)));
        Verdict::Refuse(Refusal::of_write(effect, text), disputes.collect())
    }

    fn describe_remedy(&self, old: &Entry) -> String {
        let resolve = format!(
            "tidepool write resolve {} {}",
            self.sandbox, old.info.number
        );
        if old.info.resolution.is_some() {
            return format!("`{resolve} --as repeat` lets an equal write pass");
        }
        format!(
            "check the service, then run `{resolve} --as done` or `--as repeat`; --repeatable and \
             --read exempt harmless requests"
        )
    }
}

fn is_within<'a>(reach: Reach, old: &'a Entry, new: &'a Entry, endpoints: &Endpoints<'a>) -> bool {
    let contents = old.content.as_ref().zip(new.content.as_ref());
    match reach {
        _ if old.info.host != new.info.host => false,
        _ if old.is_equal(new) => true,
        Reach::Equal => false,
        Reach::Alike => {
            contents.is_some_and(|(old, new)| old.outline == new.outline)
                && endpoints.may_be_same(&old.info, &new.info)
        }
        Reach::Endpoint => endpoints.may_be_same(&old.info, &new.info),
        Reach::Host => true,
    }
}

/// Adds the facts of one refusal to those of earlier ones.
fn extend_dispute(old: &Entry, new: &Entry) -> Dispute {
    let mut dispute = old.dispute.clone().unwrap_or_else(|| Dispute {
        reason: if old.is_equal(new) {
            "an equal write was refused".into()
        } else {
            let difference = describe_difference(old, new);
            format!("a write that differs in {difference} was refused")
        },
        ..Dispute::default()
    });
    if have_same_endpoint(&old.info, &new.info) {
        let (own, other) = (&old.info.commands, &new.info.commands);
        dispute.has_known_path = true;
        dispute.is_background |= other.len() < own.len() && is_subset(other, own);
    }
    dispute
}

fn describe_difference(old: &Entry, new: &Entry) -> String {
    const MAX_NAMED: usize = 3;
    let (a, b) = (&old.info, &new.info);
    let mut parts = Vec::new();
    parts.extend((a.method != b.method).then_some("the method"));
    parts.extend((a.port != b.port).then_some("the port"));
    parts.extend((a.path != b.path).then_some("the path"));
    if let Some((old, new)) = old.content.as_ref().zip(new.content.as_ref()) {
        parts.extend(old.list_differences(new));
    }
    match parts.len() {
        0 => "its query, headers or body".into(),
        1..=MAX_NAMED => parts.join(", "),
        _ => format!("{} and more", parts[..MAX_NAMED].join(", ")),
    }
}
