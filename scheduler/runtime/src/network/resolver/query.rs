//! The header and the question of a DNS message (RFC 1035, 4.1). The rest is passed on unread.

pub(super) const SERVER_FAILURE: u8 = 2;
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
