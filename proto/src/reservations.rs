//! The parts that sandboxes take of their team's quotas, as hosts and store nodes exchange them.
//! See `docs/design/82-teams.md`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::SandboxId;
use crate::wire::WireError;

/// Begins the key of the sealed row in which hosts of release 0.6 keep a team's reservations.
pub const SEALED_ROWS: &str = "reservations/";
const ITEM_BYTES: usize = 36;

pub fn name_sealed_row(team: &str) -> String {
    format!("{SEALED_ROWS}{team}/")
}

/// The part of its team's quotas that one sandbox or build takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    #[serde(rename = "c")]
    pub cpu_millis: u32,
    #[serde(rename = "m")]
    pub memory_bytes: u64,
    #[serde(rename = "t")]
    pub since_ms: u64,
}

impl Reservation {
    /// Whether another reservation takes no more than this one.
    pub fn covers(self, other: Self) -> bool {
        self.cpu_millis >= other.cpu_millis && self.memory_bytes >= other.memory_bytes
    }
}

/// Concatenates each sandbox's id with its CPUs, memory and time, in little-endian numbers.
pub fn encode_items(items: &BTreeMap<SandboxId, Reservation>) -> Vec<u8> {
    let mut out = Vec::with_capacity(items.len() * ITEM_BYTES);
    for (id, reservation) in items {
        out.extend(id.0);
        out.extend(reservation.cpu_millis.to_le_bytes());
        out.extend(reservation.memory_bytes.to_le_bytes());
        out.extend(reservation.since_ms.to_le_bytes());
    }
    out
}

pub fn decode_items(mut bytes: &[u8]) -> Result<BTreeMap<SandboxId, Reservation>, WireError> {
    fn take<const N: usize>(bytes: &mut &[u8]) -> Result<[u8; N], WireError> {
        let cut = WireError::Field("a list of reservations is not a whole number of them");
        let (first, rest) = bytes.split_first_chunk().ok_or(cut)?;
        *bytes = rest;
        Ok(*first)
    }
    let mut items = BTreeMap::new();
    while !bytes.is_empty() {
        let id = SandboxId(take(&mut bytes)?);
        let reservation = Reservation {
            cpu_millis: u32::from_le_bytes(take(&mut bytes)?),
            memory_bytes: u64::from_le_bytes(take(&mut bytes)?),
            since_ms: u64::from_le_bytes(take(&mut bytes)?),
        };
        items.insert(id, reservation);
    }
    Ok(items)
}
