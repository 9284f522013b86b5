//! Reads and changes tables of the family `ip` by netlink, for `host_table`. All calls block.
//!
//! The program `nft` would first load the host's tables, with all elements of their sets.

use super::netlink::{ASK, CREATE, LIST, Message, Netlink, allow_absence};
use super::netlink::{encode_attribute, encode_nested, encode_text, find_attributes};
use rustix::net::netlink::NETFILTER;
use std::collections::BTreeSet;
use std::io;

/// The attributes of `linux/netfilter/nf_tables.h`. Every request names its table by the first.
const TABLE: u16 = 1;
const SET: u16 = 2;
const ELEMENTS: u16 = 3;
const LIST_ELEMENT: u16 = 1;
const KEY: u16 = 1;
const VALUE: u16 = 1;
/// The `nfgenmsg` at the start of each message.
const OF_IPV4: [u8; 4] = [libc::NFPROTO_IPV4 as u8, 0, 0, 0];
const OF_BATCH: [u8; 4] = [0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8];

/// Returns the kind of the netlink messages for one of the constants `NFT_MSG_*`.
pub(super) const fn name_message(operation: i32) -> u16 {
    ((libc::NFNL_SUBSYS_NFTABLES << 8) | operation) as u16
}

/// Keeps its socket open, since closing one waits until the kernel has freed its changes.
#[derive(Default)]
pub(super) struct TableRequests(Option<Netlink>);

impl TableRequests {
    /// An absent table has no rules.
    pub(super) fn count_rules(&mut self, table: &str) -> io::Result<usize> {
        let request = build_request(libc::NFT_MSG_GETRULE, LIST, table, &[]);
        Ok(self.exchange(&[request])?.len())
    }

    /// Lists the names in a set of links. An absent set is empty.
    pub(super) fn list_links(&mut self, table: &str, set: &str) -> io::Result<BTreeSet<String>> {
        let set = encode_text(SET, set);
        let request = build_request(libc::NFT_MSG_GETSETELEM, LIST, table, &set);
        let responses = allow_absence(self.exchange(&[request]))?.unwrap_or_default();
        let keys = (responses.iter())
            .filter_map(|response| response.body.get(OF_IPV4.len()..))
            .flat_map(|attributes| find_attributes(attributes, ELEMENTS))
            .flat_map(|elements| find_attributes(elements, LIST_ELEMENT))
            .flat_map(|element| find_attributes(element, KEY))
            .flat_map(|key| find_attributes(key, VALUE));
        let decode = |key| String::from_utf8_lossy(key).trim_end_matches('\0').into();
        Ok(keys.map(decode).collect())
    }

    /// Adds a link to all of these sets, or to none.
    pub(super) fn add_link(&mut self, table: &str, sets: &[&str], link: &str) -> io::Result<()> {
        let add = |set: &&str| {
            let element = encode_element(set, link);
            build_request(libc::NFT_MSG_NEWSETELEM, CREATE, table, &element)
        };
        self.commit(sets.iter().map(add))
    }

    /// Removes a link from all of these sets. If one of them lacks the link, nothing changes.
    pub(super) fn remove_link(&mut self, table: &str, sets: &[&str], link: &str) -> io::Result<()> {
        let remove = |set: &&str| {
            let element = encode_element(set, link);
            build_request(libc::NFT_MSG_DELSETELEM, ASK, table, &element)
        };
        allow_absence(self.commit(sets.iter().map(remove))).map(drop)
    }

    /// Removes a table if it exists.
    pub(super) fn remove_table(&mut self, table: &str) -> io::Result<()> {
        let [find, remove] = [libc::NFT_MSG_GETTABLE, libc::NFT_MSG_DELTABLE]
            .map(|operation| build_request(operation, ASK, table, &[]));
        // A failed change would wait for all CPUs.
        let removed = self.exchange(&[find]).and_then(|_| self.commit([remove]));
        allow_absence(removed).map(drop)
    }

    /// Makes changes in one transaction.
    fn commit(&mut self, changes: impl IntoIterator<Item = Message>) -> io::Result<()> {
        let mark = |kind: i32| Message::new(kind as u16, 0, &[&OF_BATCH]);
        let mut batch = vec![mark(libc::NFNL_MSG_BATCH_BEGIN)];
        batch.extend(changes);
        batch.push(mark(libc::NFNL_MSG_BATCH_END));
        self.exchange(&batch).map(drop)
    }

    fn exchange(&mut self, requests: &[Message]) -> io::Result<Vec<Message>> {
        let socket = match &mut self.0 {
            Some(socket) => socket,
            None => self.0.insert(Netlink::open(Some(NETFILTER))?),
        };
        let responses = socket.exchange(requests);
        if responses.as_ref().is_err_and(is_unexpected) {
            // The socket may hold further responses.
            self.0 = None;
        }
        responses
    }
}

fn is_unexpected(error: &io::Error) -> bool {
    error.kind() != io::ErrorKind::NotFound
}

fn build_request(operation: i32, flags: u16, table: &str, attributes: &[u8]) -> Message {
    let parts: [&[u8]; 3] = [&OF_IPV4, &encode_text(TABLE, table), attributes];
    Message::new(name_message(operation), flags, &parts)
}

fn encode_element(set: &str, link: &str) -> Vec<u8> {
    let mut name = link.as_bytes().to_vec();
    name.resize(libc::IFNAMSIZ, 0);
    let key = encode_nested(KEY, &[&encode_attribute(VALUE, &name)]);
    let elements = encode_nested(ELEMENTS, &[&encode_nested(LIST_ELEMENT, &[&key])]);
    [encode_text(SET, set), elements].concat()
}
