//! Plans how CRIU can give every process its parent, session and process group back.
//!
//! A process gets its session only from the process that forks it, and CRIU lets each parent fork
//! its children. If the parent cannot pass the session on, a *stand-in* forks the child and ends
//! later: see `docs/design/48-repairs.md`. This module is pure; `stand_ins` carries the plan out.

use std::collections::{BTreeMap, BTreeSet};

const INIT: i32 = 1;
const MAX_STAND_INS: usize = 1024;

/// A process of a dump. All ids are those inside the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Member {
    /// 0 for init.
    pub(crate) parent: i32,
    pub(crate) group: i32,
    pub(crate) session: i32,
    pub(crate) is_subreaper: bool,
    pub(crate) is_zombie: bool,
}

/// Processes by their pids.
pub(crate) type Tree = BTreeMap<i32, Member>;

/// A process that exists only during a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StandIn {
    pub(crate) pid: i32,
    pub(crate) parent: i32,
    pub(crate) session: i32,
    /// The processes that it forks.
    pub(crate) children: Vec<i32>,
    /// Their real parent, which adopts them when the stand-in ends.
    pub(crate) adopter: i32,
}

/// The differences between the tree that CRIU restores and the real one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// In the order in which they end.
    pub(crate) stand_ins: Vec<StandIn>,
    /// Processes that founded a group and left it. They are restored in it, and then move.
    pub(crate) founders: Vec<i32>,
}

/// A process whose place in the tree cannot be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unrestorable {
    #[error("no process can pass session {session} on to process {pid}; restart that process")]
    Session { pid: i32, session: i32 },
    #[error("process {0} has left the process group that it founded; restart that process")]
    Group(i32),
    #[error("more than {MAX_STAND_INS} sessions have lost the parents of their processes")]
    TooMany,
}

/// Plans a restore. `taken` has further ids that no stand-in may get, like those of threads.
pub(crate) fn plan(tree: &Tree, taken: &BTreeSet<i32>) -> Result<Plan, Unrestorable> {
    let mut planner = Planner {
        tree,
        depths: Plan::default().measure_depths(tree),
        born_in: BTreeMap::new(),
        orphans: BTreeMap::new(),
    };
    let members = tree.iter().filter(|(pid, m)| **pid != m.session);
    for (pid, member) in members.filter(|(pid, _)| **pid != INIT) {
        planner.require_birth(*pid, member.session);
    }
    let sessions: Vec<i32> = planner.orphans.keys().copied().collect();
    for session in sessions {
        planner.settle_session(session)?;
    }
    let mut plan = Plan {
        stand_ins: Vec::new(),
        founders: find_founders(tree)?,
    };
    if !planner.suits_criu() {
        plan.stand_ins = planner.build_stand_ins(taken)?;
    }
    let reached = plan.measure_depths(tree);
    match tree.iter().find(|(pid, _)| !reached.contains_key(pid)) {
        Some((&pid, &Member { session, .. })) => Err(Unrestorable::Session { pid, session }),
        None => Ok(plan),
    }
}

impl Plan {
    /// Returns the parent of every process and stand-in while CRIU restores them.
    pub(crate) fn list_parents(&self, tree: &Tree) -> BTreeMap<i32, i32> {
        let mut parents: BTreeMap<_, _> = tree.iter().map(|(pid, m)| (*pid, m.parent)).collect();
        for stand_in in &self.stand_ins {
            parents.insert(stand_in.pid, stand_in.parent);
            parents.extend(stand_in.children.iter().map(|pid| (*pid, stand_in.pid)));
        }
        parents
    }

    /// Returns the depth below init of every process and stand-in that descends from init.
    pub(crate) fn measure_depths(&self, tree: &Tree) -> BTreeMap<i32, usize> {
        let mut children: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
        for (pid, parent) in self.list_parents(tree) {
            children.entry(parent).or_default().push(pid);
        }
        let (mut depths, mut open) = (BTreeMap::new(), vec![(INIT, 0)]);
        while let Some((pid, depth)) = open.pop() {
            depths.insert(pid, depth);
            let below = children.remove(&pid).unwrap_or_default();
            open.extend(below.into_iter().map(|child| (child, depth + 1)));
        }
        depths
    }
}

struct Planner<'a> {
    tree: &'a Tree,
    depths: BTreeMap<i32, usize>,
    /// Session leaders that have to start in another session, to pass that on to a child.
    born_in: BTreeMap<i32, i32>,
    /// The processes that have to start in a session which their parent cannot pass on.
    orphans: BTreeMap<i32, BTreeSet<i32>>,
}

impl Planner<'_> {
    fn parent(&self, pid: i32) -> i32 {
        self.tree.get(&pid).map_or(0, |member| member.parent)
    }

    /// Lists a process and its ancestors.
    fn lineage(&self, pid: i32) -> impl Iterator<Item = i32> {
        let above = |pid: &i32| Some(self.parent(*pid)).filter(|parent| *parent != 0);
        std::iter::successors(Some(pid), above).take(self.tree.len())
    }

    /// Returns whether a process may have been in `session` before it founded its own.
    fn can_start_in(&self, pid: i32, session: i32) -> bool {
        let is_leader = self.tree.get(&pid).is_some_and(|m| m.session == pid);
        is_leader && pid != INIT && *self.born_in.get(&pid).unwrap_or(&session) == session
    }

    /// Follows the need for a session up the tree. A child of a subreaper may have been adopted, so
    /// it says nothing about its parent's past.
    fn require_birth(&mut self, mut pid: i32, session: i32) {
        while let Some(parent) = self.tree.get(&self.parent(pid)) {
            let parent_pid = self.parent(pid);
            if parent.session == session || self.born_in.get(&parent_pid) == Some(&session) {
                return;
            }
            if parent.is_subreaper || !self.can_start_in(parent_pid, session) {
                self.orphans.entry(session).or_default().insert(pid);
                return;
            }
            self.born_in.insert(parent_pid, session);
            pid = parent_pid;
        }
    }

    /// Returns the process below which the stand-ins of a session start: its leader, or else the
    /// deepest parent of its orphans.
    fn find_anchor(&self, session: i32) -> i32 {
        if self.tree.contains_key(&session) {
            return session;
        }
        let parents = self.orphans[&session].iter().map(|pid| self.parent(*pid));
        let deepest = parents.max_by_key(|parent| self.depths.get(parent));
        deepest.unwrap_or(INIT)
    }

    /// Lets subreapers start in a session until stand-ins can serve all its remaining orphans.
    fn settle_session(&mut self, session: i32) -> Result<(), Unrestorable> {
        loop {
            let anchor = self.find_anchor(session);
            // Only ancestors can adopt, and a zombie gives its children to init.
            let mut above: BTreeSet<i32> = self.lineage(anchor).collect();
            if self.tree.get(&anchor).is_some_and(|m| m.is_zombie) {
                above.retain(|pid| *pid == INIT);
            }
            let orphans = &self.orphans[&session];
            let is_stuck = |pid: &&i32| above.contains(pid) || !above.contains(&self.parent(**pid));
            let Some(&stuck) = orphans.iter().find(is_stuck) else {
                return Ok(());
            };
            let parents = orphans.iter().map(|pid| self.parent(*pid));
            let parents = parents.filter(|parent| self.can_start_in(*parent, session));
            let is_above_leader = |pid: &i32| anchor == session && above.contains(pid);
            let parents = parents.filter(|parent| !is_above_leader(parent));
            let Some(parent) = parents.max_by_key(|parent| self.depths.get(parent)) else {
                return Err(Unrestorable::Session {
                    pid: stuck,
                    session,
                });
            };
            let rest = orphans.iter().filter(|pid| self.parent(**pid) != parent);
            self.orphans.insert(session, rest.copied().collect());
            self.born_in.insert(parent, session);
            self.require_birth(parent, session);
        }
    }

    /// Returns whether CRIU manages alone. It has stand-ins of its own for children of init, but
    /// none below a zombie, and below them no process can change its session after a fork.
    fn suits_criu(&self) -> bool {
        let mut all = BTreeSet::<i32>::new();
        for (session, orphans) in self.orphans.iter().filter(|(_, o)| !o.is_empty()) {
            let has_zombie_leader = self.tree.get(session).is_some_and(|m| m.is_zombie);
            if has_zombie_leader || orphans.iter().any(|pid| self.parent(*pid) != INIT) {
                return false;
            }
            all.extend(orphans);
        }
        let mut lineages = self.born_in.keys().flat_map(|pid| self.lineage(*pid));
        !lineages.any(|pid| all.contains(&pid))
    }

    fn build_stand_ins(&self, taken: &BTreeSet<i32>) -> Result<Vec<StandIn>, Unrestorable> {
        let ids = self.tree.iter();
        let ids: BTreeSet<i32> = ids.flat_map(|(p, m)| [*p, m.group, m.session]).collect();
        let mut free = (2..).filter(|pid| !ids.contains(pid) && !taken.contains(pid));
        let mut stand_ins = Vec::new();
        for (&session, orphans) in &self.orphans {
            let anchor = self.find_anchor(session);
            let mut by_adopter: BTreeMap<i32, Vec<i32>> = BTreeMap::new();
            for pid in orphans {
                by_adopter.entry(self.parent(*pid)).or_default().push(*pid);
            }
            // The stand-in for an ended leader is the parent of the others, so it ends last.
            let leader = by_adopter.remove(&anchor).map(|children| StandIn {
                pid: session,
                parent: anchor,
                session,
                children,
                adopter: anchor,
            });
            for ((adopter, children), pid) in by_adopter.into_iter().zip(&mut free) {
                stand_ins.push(StandIn {
                    pid,
                    parent: session,
                    session,
                    children,
                    adopter,
                });
            }
            stand_ins.extend(leader);
        }
        if stand_ins.len() > MAX_STAND_INS {
            return Err(Unrestorable::TooMany);
        }
        Ok(stand_ins)
    }
}

/// Finds the processes that are outside the group which has their pid. CRIU would wait for ever for
/// them to found it.
fn find_founders(tree: &Tree) -> Result<Vec<i32>, Unrestorable> {
    let has_left = |pid: &i32| tree.get(pid).is_some_and(|member| member.group != *pid);
    let founders: BTreeSet<i32> = tree.values().map(|m| m.group).filter(has_left).collect();
    let staying = tree.iter().filter(|(pid, _)| !founders.contains(pid));
    let lasting: BTreeSet<i32> = staying.map(|(_, member)| member.group).collect();
    let cannot_move = |pid: &&i32| tree[pid].is_zombie || !lasting.contains(&tree[pid].group);
    match founders.iter().find(cannot_move) {
        Some(pid) => Err(Unrestorable::Group(*pid)),
        None => Ok(founders.into_iter().collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::seq::IteratorRandom;
    use rand::{RngExt, SeedableRng};

    /// Builds a tree of init and these processes: pid, parent and session.
    fn build_tree(processes: &[(i32, i32, i32)]) -> Tree {
        let all = [(INIT, 0, INIT)].iter().chain(processes);
        let to_member = |&(pid, parent, session)| {
            let member = Member {
                parent,
                group: session,
                session,
                is_subreaper: false,
                is_zombie: false,
            };
            (pid, member)
        };
        all.map(to_member).collect()
    }

    /// Lets processes fork, found sessions and end at random. Subreapers are such from their start.
    fn simulate(seed: u64) -> Tree {
        let (mut random, mut tree) = (StdRng::seed_from_u64(seed), build_tree(&[]));
        for new_pid in 2..40 {
            let pid = *tree.keys().choose(&mut random).expect("init");
            let mut member = tree[&pid];
            match random.random_range(0..4) {
                0 if pid != INIT => {
                    (member.session, member.group) = (pid, pid);
                    tree.insert(pid, member);
                }
                1 if pid != INIT => {
                    let mut reaper = member.parent;
                    while reaper != INIT && !tree[&reaper].is_subreaper {
                        reaper = tree[&reaper].parent;
                    }
                    tree.remove(&pid);
                    let children = tree.values_mut().filter(|child| child.parent == pid);
                    children.for_each(|child| child.parent = reaper);
                }
                _ => {
                    (member.parent, member.is_subreaper) = (pid, random.random_ratio(1, 4));
                    tree.insert(new_pid, member);
                }
            }
        }
        tree
    }

    /// Checks that each process descends from its session's leader, by processes that all start in
    /// that session, and that each adopter is an ancestor.
    fn check_plan(tree: &Tree, plan: &Plan) {
        let parents = plan.list_parents(tree);
        let mut sessions: BTreeMap<_, _> = tree.iter().map(|(p, m)| (*p, m.session)).collect();
        sessions.extend(plan.stand_ins.iter().map(|s| (s.pid, s.session)));
        let lineage = |pid| std::iter::successors(Some(pid), |pid| parents.get(pid).copied());
        let mut born_in = BTreeMap::new();
        for (pid, session) in &sessions {
            for pid in lineage(*pid).take_while(|pid| pid != session) {
                assert!(sessions[&pid] == *session || sessions[&pid] == pid);
                assert_eq!(born_in.entry(pid).or_insert(session), &session);
            }
        }
        for stand_in in &plan.stand_ins {
            assert!(lineage(stand_in.pid).any(|pid| pid == stand_in.adopter));
            let mut children = stand_in.children.iter();
            assert!(children.all(|pid| tree[pid].parent == stand_in.adopter));
        }
    }

    #[test]
    fn background_jobs_and_daemons_need_no_stand_in() {
        let tree = build_tree(&[(5, 1, 4), (6, 5, 4), (8, 1, 8), (9, 8, 8), (10, 1, 8)]);
        assert_eq!(plan(&tree, &BTreeSet::new()), Ok(Plan::default()));
    }

    #[test]
    fn session_founded_after_a_fork_gets_a_stand_in_for_the_old_leader() {
        let tree = build_tree(&[(5, 1, 5), (6, 5, 4)]);
        let stand_in = StandIn {
            pid: 4,
            parent: 1,
            session: 4,
            children: vec![5],
            adopter: 1,
        };
        let planned = plan(&tree, &BTreeSet::new()).expect("a plan");
        assert_eq!(planned.stand_ins, [stand_in]);
    }

    #[test]
    fn child_in_the_session_of_an_unrelated_leader_is_refused() {
        let tree = build_tree(&[(3, 1, 3), (4, 3, 3), (5, 1, 5), (6, 4, 5)]);
        let refusal = Unrestorable::Session { pid: 6, session: 5 };
        assert_eq!(plan(&tree, &BTreeSet::new()), Err(refusal));
    }

    #[test]
    fn random_histories_get_plans_that_hold() {
        let mut repaired = 0;
        for seed in 0..3000 {
            let tree = simulate(seed);
            let planned = plan(&tree, &BTreeSet::new());
            let planned = planned.unwrap_or_else(|e| panic!("seed {seed}: {e}: {tree:?}"));
            if !planned.stand_ins.is_empty() {
                check_plan(&tree, &planned);
                repaired += 1;
            }
        }
        assert!(repaired > 300, "{repaired}");
    }
}
