//! Finds the time until which earlier leaders of the meta group may have confirmed reads. A new
//! leader counts the leases of hosts from then: `docs/design/70-hosts-and-leases.md`.
//!
//! Each vote tells for how long its voter has neither heard a leader nor been one. Times are those
//! of [`MultiRaft::set_uptime`](super::MultiRaft::set_uptime).

use std::time::Duration;

use raft::eraftpb::{Message, MessageType};

use super::membership::is_from_leader;

#[derive(Debug, Default)]
pub(crate) struct LeaderContact {
    now: Duration,
    /// The last time at which this node, or one of its voters, may have confirmed a leader.
    last: Option<Duration>,
    /// The last term in which this node led, and `last` at its election.
    election: Option<(u64, Duration)>,
    has_known_leader: bool,
    /// The last time at which this node took part in an election before it knew any leader.
    cold_start: Option<Duration>,
}

impl LeaderContact {
    /// Advances the clock. `leading` is the term, if this node has been the leader until `now`.
    pub(crate) fn advance(&mut self, now: Duration, leading: Option<u64>) {
        self.now = now;
        // The node may have confirmed a leader just before it started.
        let last = self.last.get_or_insert(now);
        if let Some(term) = leading {
            if self.election.is_none_or(|(known, _)| known != term) {
                self.election = Some((term, *last));
            }
            *last = now;
            self.note_election();
            self.has_known_leader = true;
        }
    }

    fn note_election(&mut self) {
        if !self.has_known_leader {
            self.cold_start = Some(self.now);
        }
    }

    pub(crate) fn cold_start(&self) -> Option<Duration> {
        self.cold_start
    }

    pub(crate) fn note_received(&mut self, message: &Message) {
        if message.msg_type() == MessageType::MsgRequestVote {
            self.note_election();
        }
        let silence = if is_from_leader(message) {
            self.has_known_leader = true;
            Duration::ZERO
        } else if is_vote(message) {
            // A vote without a valid silence counts as none, which gives full leases.
            let millis = message.context.as_slice().try_into();
            Duration::from_millis(millis.map_or(0, u64::from_le_bytes))
        } else {
            return;
        };
        self.last = self.last.max(Some(self.now.saturating_sub(silence)));
    }

    /// Adds this node's silence to a vote. Raft itself ignores the context of votes.
    pub(crate) fn annotate(&self, message: &mut Message) {
        if is_vote(message) {
            let silence = self.now.saturating_sub(self.last.unwrap_or(self.now));
            message.context = (silence.as_millis() as u64).to_le_bytes().into();
        }
    }

    /// Returns a time after which no leader before this node's `term` confirmed a new read.
    pub(crate) fn find_end_of_earlier_leaders(&self, term: u64) -> Option<Duration> {
        let (known, end) = self.election?;
        (known == term).then_some(end)
    }
}

fn is_vote(message: &Message) -> bool {
    message.msg_type() == MessageType::MsgRequestVoteResponse && !message.reject
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn message(kind: MessageType) -> Message {
        Message {
            msg_type: kind as i32,
            ..Message::default()
        }
    }

    /// Returns a node that started at 0 and heard a leader at `heard`, as it is at `now`.
    fn follow(heard: u32, now: u32) -> LeaderContact {
        let mut node = LeaderContact::default();
        node.advance(Duration::ZERO, None);
        node.advance(SECOND * heard, None);
        node.note_received(&message(MessageType::MsgHeartbeat));
        node.advance(SECOND * now, None);
        node
    }

    /// Elects a node that heard a leader at 10, at 20. Returns the end of earlier leaders.
    fn elect(voter: Option<&LeaderContact>) -> Option<Duration> {
        let mut vote = message(MessageType::MsgRequestVoteResponse);
        if let Some(voter) = voter {
            voter.annotate(&mut vote);
        }
        let mut candidate = follow(10, 20);
        candidate.note_received(&vote);
        candidate.advance(SECOND * 21, Some(2));
        candidate.advance(SECOND * 22, Some(2));
        assert_eq!(candidate.find_end_of_earlier_leaders(3), None);
        candidate.find_end_of_earlier_leaders(2)
    }

    #[test]
    fn earlier_leaders_end_with_the_latest_contact_of_any_voter() {
        // The clocks of the voters are 100 s ahead.
        assert_eq!(elect(Some(&follow(105, 120))), Some(SECOND * 10));
        assert_eq!(elect(Some(&follow(118, 120))), Some(SECOND * 18));
    }

    #[test]
    fn voter_that_led_or_restarted_or_tells_nothing_counts_as_in_contact() {
        let mut leader = follow(100, 100);
        leader.advance(SECOND * 119, Some(1));
        leader.advance(SECOND * 120, None);
        assert_eq!(elect(Some(&leader)), Some(SECOND * 19));
        let mut restarted = LeaderContact::default();
        restarted.advance(SECOND * 120, None);
        assert_eq!(elect(Some(&restarted)), Some(SECOND * 20));
        assert_eq!(elect(None), Some(SECOND * 20));
    }
}
