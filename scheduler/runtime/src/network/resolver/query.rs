//! The header and the question of a DNS message (RFC 1035, 4.1). The rest is passed on unread.

use std::net::Ipv4Addr;

pub(super) const SERVER_FAILURE: u8 = 2;
pub(super) const NO_SUCH_NAME: u8 = 3;
const NOT_IMPLEMENTED: u8 = 4;
pub(super) const REFUSED: u8 = 5;

const HEADER_BYTES: usize = 12;
const MAX_LABEL_BYTES: u8 = 63;
// Bits of the header's third byte.
const IS_RESPONSE: u8 = 0x80;
const OPCODE: u8 = 0x78;
// Bits of its fourth byte.
const RECURSION_AVAILABLE: u8 = 0x80;
const RESPONSE_CODE: u8 = 0x0f;
/// The types IXFR and AXFR.
const ZONE_TRANSFERS: [u16; 2] = [251, 252];
const TYPE_A: u16 = 1;
const TYPE_AAAA: u16 = 28;
/// So many fit into 512 bytes beside the longest name.
const MAX_ADDRESSES: usize = 12;
/// A pointer to the question's name, type A, class IN, 30 s to live, and 4 bytes of data.
const ADDRESS_RECORD: [u8; 12] = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4];

/// A request with one question.
#[derive(Clone)]
pub(super) struct Query {
    message: Vec<u8>,
    record_type: u16,
    question_end: usize,
}

impl Query {
    pub(super) fn parse(message: Vec<u8>) -> Option<Self> {
        let header = message.get(..HEADER_BYTES)?;
        if header[2] & IS_RESPONSE != 0 || header[4..6] != [0, 1] {
            return None;
        }
        let mut at = HEADER_BYTES;
        loop {
            let len = *message.get(at).filter(|len| **len <= MAX_LABEL_BYTES)?;
            at += 1 + usize::from(len);
            if len == 0 {
                break;
            }
        }
        let type_and_class = message.get(at..at + 4)?;
        Some(Self {
            record_type: u16::from_be_bytes([type_and_class[0], type_and_class[1]]),
            question_end: at + 4,
            message,
        })
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.message
    }

    /// Returns `None` if a label holds a dot, which would make the name look like another.
    pub(super) fn read_name(&self) -> Option<String> {
        let (mut labels, mut rest) = (Vec::new(), &self.message[HEADER_BYTES..]);
        while rest[0] != 0 {
            let (label, after) = rest[1..].split_at(rest[0].into());
            labels.push(
                str::from_utf8(label)
                    .ok()
                    .filter(|label| !label.contains('.'))?,
            );
            rest = after;
        }
        Some(labels.join("."))
    }

    /// Responds to a question for addresses, if there are any. Sandboxes have no IPv6.
    pub(super) fn build_addresses(&self, addresses: &[Ipv4Addr]) -> Option<Vec<u8>> {
        addresses.first()?;
        let count = match self.record_type {
            TYPE_A => addresses.len().min(MAX_ADDRESSES),
            TYPE_AAAA => 0,
            _ => return None,
        };
        let mut response = self.build_failure(0);
        response[7] = count as u8;
        for address in &addresses[..count] {
            response.extend(ADDRESS_RECORD.into_iter().chain(address.octets()));
        }
        Some(response)
    }

    pub(super) fn is_lookup(&self) -> bool {
        self.message[2] & OPCODE == 0 && !ZONE_TRANSFERS.contains(&self.record_type)
    }

    /// Returns whether a message is a response to this query that makes other servers needless.
    pub(super) fn is_settled_by(&self, response: &[u8]) -> bool {
        response.len() >= HEADER_BYTES
            && response[..2] == self.message[..2]
            && !matches!(
                response[3] & RESPONSE_CODE,
                SERVER_FAILURE | NOT_IMPLEMENTED | REFUSED
            )
    }

    pub(super) fn build_failure(&self, code: u8) -> Vec<u8> {
        let mut response = self.message[..self.question_end].to_vec();
        response[2] |= IS_RESPONSE;
        response[3] = RECURSION_AVAILABLE | code;
        response[6..HEADER_BYTES].fill(0);
        response
    }
}
