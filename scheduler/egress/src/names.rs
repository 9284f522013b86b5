//! The addresses that names have had for a sandbox. A process may use one long after its look-up,
//! and on another host.

use std::collections::{HashMap, VecDeque};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

const MAX_ANSWERS: usize = 1024;
const MAX_PAIRS: usize = 4096;
/// The space for names in a checkpoint's manifest.
const MAX_KEPT_BYTES: usize = 16 << 10;
/// The JSON around a name, with its address.
const PAIR_BYTES: usize = 23;
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// An address is its name's for so long. Later, it may belong to a stranger.
const TRUST_TIME: Duration = Duration::from_secs(120);

/// Names with an address each, the one that was used last at the end.
pub type KnownNames = Vec<(String, Ipv4Addr)>;

struct Pair {
    name: String,
    address: Ipv4Addr,
    /// It is `None` for a pair from a checkpoint.
    answered: Option<Instant>,
}

#[derive(Default)]
pub(crate) struct Names {
    answers: HashMap<String, (Instant, Vec<Ipv4Addr>)>,
    pairs: VecDeque<Pair>,
}

impl Names {
    pub(crate) fn find_answer(&self, name: &str, now: Instant) -> Option<Vec<Ipv4Addr>> {
        let (at, addresses) = self.answers.get(name)?;
        (now - *at < ANSWER_TIME).then(|| addresses.clone())
    }

    pub(crate) fn add_answer(&mut self, name: &str, addresses: &[Ipv4Addr], now: Instant) {
        if self.answers.len() >= MAX_ANSWERS {
            self.answers.clear();
        }
        self.answers.insert(name.into(), (now, addresses.into()));
        for address in addresses {
            self.add_pair(name.into(), *address, Some(now));
        }
    }

    pub(crate) fn add_pair(&mut self, name: String, address: Ipv4Addr, answered: Option<Instant>) {
        (self.pairs).retain(|pair| pair.address != address || pair.name != name);
        if self.pairs.len() >= MAX_PAIRS {
            self.pairs.pop_front();
        }
        self.pairs.push_back(Pair {
            name,
            address,
            answered,
        });
    }

    /// Finds the newest fitting name of an address, and counts that as a use.
    pub(crate) fn find_name(
        &mut self,
        address: Ipv4Addr,
        fits: impl Fn(&str) -> bool,
    ) -> Option<String> {
        let at =
            (self.pairs.iter()).rposition(|pair| pair.address == address && fits(&pair.name))?;
        let pair = self.pairs.remove(at)?;
        let name = pair.name.clone();
        self.pairs.push_back(pair);
        Some(name)
    }

    pub(crate) fn is_trusted(&self, name: &str, address: Ipv4Addr, now: Instant) -> bool {
        let is_recent = |pair: &Pair| pair.answered.is_some_and(|at| now - at < TRUST_TIME);
        (self.pairs.iter().rev()).any(|p| p.address == address && p.name == name && is_recent(p))
    }

    /// Lists the newest pairs whose names are `wanted`, as many as a checkpoint has space for.
    pub(crate) fn list_newest(&self, wanted: impl Fn(&str) -> bool) -> KnownNames {
        let mut bytes = 0;
        let newest = self.pairs.iter().rev().filter(|pair| wanted(&pair.name));
        let newest = newest.take_while(|pair| {
            bytes += pair.name.len() + PAIR_BYTES;
            bytes <= MAX_KEPT_BYTES
        });
        let mut known = Vec::from_iter(newest.map(|pair| (pair.name.clone(), pair.address)));
        known.reverse();
        known
    }
}

/// Lists the names from which a C library may have made `name`, by adding a search domain.
pub(crate) fn list_stems<'a>(name: &'a str, search: &[String]) -> Vec<&'a str> {
    let strip = |domain: &String| name.strip_suffix(domain)?.strip_suffix('.');
    search.iter().filter_map(strip).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_address_keeps_its_name_and_loses_its_trust() {
        let (mut names, now) = (Names::default(), Instant::now());
        let (first, second) = (Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2));
        names.add_answer("db.test", &[first], now);
        names.add_answer("db.test", &[second], now + ANSWER_TIME);
        assert!(names.is_trusted("db.test", first, now + ANSWER_TIME));
        assert!(!names.is_trusted("db.test", first, now + TRUST_TIME));
        for number in 0..1000 {
            names.add_answer(&format!("n{number}.test"), &[second], now);
        }
        assert_eq!(names.find_name(first, |_| true).unwrap(), "db.test");
        let kept = names.list_newest(|_| true);
        assert_eq!(kept.last(), Some(&("db.test".into(), first)));
        assert!(serde_json::to_vec(&kept).unwrap().len() <= MAX_KEPT_BYTES);
    }
}
