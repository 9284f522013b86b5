//! An exhaustive model of a change of members: a small group, every order of steps.
//!
//! Nodes 0, 1 and 2 are replaced by 0, 1 and 3 as voters. A majority of the old voters and a
//! majority of the new ones need not share a node.
//!
//! As in production, one entry enters joint consensus, and a second one leaves it after the first
//! is applied. A node uses the last change that it knows to be committed. Meanwhile logs are
//! replicated, leaders elected and values proposed in every order, and a replaced leader continues
//! until it learns of the new term.
//!
//! A committed entry must never change. The tests also leave out each rule once and expect a
//! violation.
//!
//! Simplifications: a message carries the whole log and is acknowledged in the same step; a lost
//! message is a step that is not taken. There are no learners, and an election is one step.
//! Committing and applying are one step, and a leader commits the shortest possible prefix. The
//! simulation runs the production code without these simplifications.

use std::collections::{HashSet, VecDeque};

const NODES: usize = 4;
/// The voters before the change. Bit `n` of a mask stands for node `n`.
const OLD: u8 = 0b0111;
const NEW: u8 = 0b1011;

/// A rule that the model can leave out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// A voter is replaced through joint consensus.
    Joint,
    /// A change is proposed only after the previous one is applied.
    OneAtATime,
    /// A node does not vote for a log that is behind its own.
    UpToDate,
    /// A leader commits only through an entry of its own term.
    OwnTerm,
}

/// Two masks of voters; a quorum needs a majority of each. The second is 0 outside joint consensus.
type Conf = [u8; 2];

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Kind {
    Value,
    /// Changes the members to the configuration with this number.
    Members(u8),
}

/// Term and kind.
type Entry = (u8, Kind);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Node {
    term: u8,
    leads: bool,
    log: Vec<Entry>,
    /// The number of entries that it knows to be committed.
    commit: u8,
    /// On a leader: the number of entries that each node has acknowledged.
    acked: [u8; NODES],
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct State {
    nodes: [Node; NODES],
    /// The longest log that was ever committed.
    chosen: Vec<Entry>,
}

impl State {
    /// Packs the whole state into numbers, which are far cheaper to hash and to keep.
    fn pack(&self) -> [u64; NODES + 1] {
        let mut packed = [pack_log(&self.chosen); NODES + 1];
        for (node, packed) in self.nodes.iter().zip(&mut packed) {
            let Node {
                term,
                leads,
                log,
                commit,
                acked,
            } = node;
            let own = [*term, u8::from(*leads), *commit]
                .into_iter()
                .fold(pack_log(log), push_digit);
            *packed = acked.iter().copied().fold(own, push_digit);
        }
        packed
    }
}

fn pack_log(log: &[Entry]) -> u64 {
    // The leading 1 tells the length.
    log.iter().fold(1, |packed, (term, kind)| {
        let kind = match kind {
            Kind::Value => 0,
            Kind::Members(n) => n + 1,
        };
        push_digit(push_digit(packed, *term), kind)
    })
}

fn push_digit(packed: u64, digit: u8) -> u64 {
    assert!(digit < 8 && packed >> 61 == 0, "the model is too large");
    (packed << 3) | u64::from(digit)
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// The node is elected by this mask of voters, itself included.
    Elect(usize, u8),
    Propose(usize),
    /// The leader proposes the next step of the change.
    Change(usize),
    /// The leader sends its log and commit index to a node.
    Replicate(usize, usize),
    Commit(usize),
}

#[derive(Clone, Copy)]
struct Model {
    /// The highest term.
    terms: u8,
    /// The most entries of a log.
    log: usize,
    without: Option<Rule>,
}

/// The result of a search.
#[derive(Debug, Default)]
struct Found {
    states: usize,
    contradiction: bool,
    /// States in which the whole change is committed.
    done: usize,
    /// States in joint consensus with a leader of a later term.
    elected_meanwhile: usize,
}

fn has_quorum(conf: Conf, have: u8) -> bool {
    let has_majority = |c: u8| c == 0 || (c & have).count_ones() * 2 > c.count_ones();
    conf.iter().all(|c| has_majority(*c))
}

/// Returns the number of the last configuration in a log: an index into [`Model::confs`].
fn last_change(log: &[Entry]) -> u8 {
    let change = log.iter().rev().find_map(|(_, kind)| match kind {
        Kind::Members(n) => Some(*n),
        Kind::Value => None,
    });
    change.unwrap_or(0)
}

impl Model {
    fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }

    fn confs(&self) -> &'static [Conf] {
        match self.lacks(Rule::Joint) {
            true => &[[OLD, 0], [NEW, 0]],
            false => &[[OLD, 0], [NEW, OLD], [NEW, 0]],
        }
    }

    fn committed_log<'a>(&self, node: &'a Node) -> &'a [Entry] {
        &node.log[..node.log.len().min(usize::from(node.commit))]
    }

    fn conf(&self, node: &Node) -> Conf {
        self.confs()[usize::from(last_change(self.committed_log(node)))]
    }

    fn start(&self) -> State {
        let mut nodes: [Node; NODES] = Default::default();
        for node in &mut nodes[..3] {
            node.term = 1;
        }
        nodes[0].leads = true;
        let chosen = Vec::new();
        State { nodes, chosen }
    }

    fn steps(&self, s: &State) -> Vec<Step> {
        let mut steps = Vec::new();
        for (i, node) in s.nodes.iter().enumerate() {
            if node.leads {
                let others = (0..NODES).filter(|to| *to != i);
                steps.extend(others.map(|to| Step::Replicate(i, to)));
                steps.extend([Step::Propose(i), Step::Change(i), Step::Commit(i)]);
            } else if node.term < self.terms {
                let masks = (0..1 << NODES).filter(|m| m & (1 << i) != 0);
                let masks = masks.filter(|voters| self.is_least_quorum(node, i, *voters));
                steps.extend(masks.map(|m| Step::Elect(i, m)));
            }
        }
        steps
    }

    /// Returns the state after a step, and whether it contradicts a committed entry. `None`: the
    /// step is impossible.
    fn next(&self, s: &State, step: Step) -> Option<(State, bool)> {
        let mut next = s.clone();
        let mut contradiction = false;
        match step {
            Step::Elect(node_id, voters) => self.elect(&mut next, node_id, voters)?,
            Step::Propose(node_id) => self.append(&mut next, node_id, Kind::Value)?,
            Step::Change(node_id) => {
                let node = &s.nodes[node_id];
                let last = last_change(&node.log);
                let applied = last_change(self.committed_log(node)) == last;
                let more = usize::from(last) + 1 < self.confs().len();
                if !more || !(applied || self.lacks(Rule::OneAtATime)) {
                    return None;
                }
                self.append(&mut next, node_id, Kind::Members(last + 1))?;
            }
            Step::Replicate(from, to) => replicate(&mut next, from, to),
            Step::Commit(node_id) => contradiction = self.commit(&mut next, node_id)?,
        }
        (contradiction || next != *s).then_some((next, contradiction))
    }

    /// Returns whether these voters are just enough to elect a node. More make no difference.
    fn is_least_quorum(&self, node: &Node, node_id: usize, voters: u8) -> bool {
        let conf = self.conf(node);
        let mut others = (0..NODES).filter(|i| *i != node_id && voters & (1 << i) != 0);
        voters & !(conf[0] | conf[1]) == 0
            && has_quorum(conf, voters)
            && !others.any(|i| has_quorum(conf, voters & !(1 << i)))
    }

    fn elect(&self, s: &mut State, node_id: usize, voters: u8) -> Option<()> {
        let term = s.nodes[node_id].term + 1;
        let end = |n: &Node| (n.log.last().map_or(0, |e| e.0), n.log.len());
        let mine = end(&s.nodes[node_id]);
        for (i, node) in s.nodes.iter_mut().enumerate() {
            if voters & (1 << i) == 0 {
                continue;
            }
            let behind = !self.lacks(Rule::UpToDate) && end(node) > mine;
            if i != node_id && (node.term >= term || behind) {
                return None;
            }
            (node.term, node.leads, node.acked) = (term, false, [0; NODES]);
        }
        s.nodes[node_id].leads = true;
        Some(())
    }

    fn append(&self, s: &mut State, node_id: usize, kind: Kind) -> Option<()> {
        let node = &mut s.nodes[node_id];
        if node.log.len() >= self.log {
            return None;
        }
        node.log.push((node.term, kind));
        Some(())
    }

    /// Commits the next entries. Returns whether they contradict an earlier commit, or `None` if
    /// the leader cannot commit any.
    fn commit(&self, s: &mut State, node_id: usize) -> Option<bool> {
        let node = &s.nodes[node_id];
        let conf = self.conf(node);
        let held = |len: usize| {
            let others = (0..NODES).filter(|i| *i == node_id || usize::from(node.acked[*i]) >= len);
            others.fold(0u8, |mask, i| mask | 1 << i)
        };
        // Commit as little as possible: a change of members among the entries changes the quorum.
        let next = usize::from(node.commit) + 1;
        let own = |len: usize| self.lacks(Rule::OwnTerm) || node.log[len - 1].0 == node.term;
        let end = (next..=node.log.len()).find(|len| own(*len) && has_quorum(conf, held(*len)))?;
        let committed = &node.log[..end];
        let common = end.min(s.chosen.len());
        let contradiction = committed[..common] != s.chosen[..common];
        if end > s.chosen.len() {
            s.chosen = committed.to_vec();
        }
        s.nodes[node_id].commit = end as u8;
        Some(contradiction)
    }

    /// Tries every order of steps. If a rule is missing, stops at the first contradiction.
    fn search(&self) -> Found {
        let mut found = Found::default();
        let start = self.start();
        let mut visited = HashSet::from([start.pack()]);
        let mut waiting = VecDeque::from([start]);
        while let Some(s) = waiting.pop_front() {
            let change = last_change(&s.chosen);
            found.done += usize::from(usize::from(change) + 1 == self.confs().len());
            found.elected_meanwhile +=
                usize::from(change == 1 && s.nodes.iter().any(|n| n.leads && n.term > 1));
            for step in self.steps(&s) {
                let Some((next, contradiction)) = self.next(&s, step) else {
                    continue;
                };
                found.contradiction |= contradiction;
                if contradiction && self.without.is_some() {
                    found.states = visited.len();
                    return found;
                }
                if visited.insert(next.pack()) {
                    waiting.push_back(next);
                }
            }
        }
        found.states = visited.len();
        found
    }
}

fn replicate(s: &mut State, from: usize, to: usize) {
    let leader = s.nodes[from].clone();
    let node = &mut s.nodes[to];
    if node.term > leader.term {
        // The old leader learns of the new term.
        let term = node.term;
        let old = &mut s.nodes[from];
        (old.term, old.leads, old.acked) = (term, false, [0; NODES]);
        return;
    }
    *node = Node {
        term: leader.term,
        leads: false,
        commit: node.commit.max(leader.commit),
        acked: [0; NODES],
        log: leader.log.clone(),
    };
    s.nodes[from].acked[to] = leader.log.len() as u8;
}

#[test]
fn committed_entries_survive_a_change_of_members() {
    for (terms, log) in [(2, 3), (3, 2), (4, 1)] {
        let without = None;
        let found = Model {
            terms,
            log,
            without,
        }
        .search();
        eprintln!("{terms} terms, {log} entries: {found:?}");
        assert!(!found.contradiction, "{found:?}");
        // The whole change needs two entries.
        let whole = found.done > 0 && found.elected_meanwhile > 0;
        assert!(whole || log < 2, "{found:?}");
    }
}

#[test]
fn change_of_members_without_any_one_rule_loses_a_committed_entry() {
    use Rule::*;
    for (rule, terms, log) in [
        (Joint, 2, 2),
        (OneAtATime, 2, 3),
        (UpToDate, 2, 2),
        (OwnTerm, 4, 1),
    ] {
        let without = Some(rule);
        let found = Model {
            terms,
            log,
            without,
        }
        .search();
        eprintln!("without {rule:?}: {} states", found.states);
        assert!(
            found.contradiction,
            "no contradiction without {rule:?}: {found:?}"
        );
    }
}
