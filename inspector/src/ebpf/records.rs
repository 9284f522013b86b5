//! The records of `bpf/records.h`, decoded from the kernel's bytes. `probes` decodes them; the C
//! header explains the fields.
//!
//! Decoding copies fields at fixed offsets and needs no `unsafe`. A slice of the wrong length is
//! None.

/// The counters of `struct sandbox`. They only grow, except `last_call`, a system call number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counters {
    pub(crate) logged: u64,
    pub(crate) overflow: u64,
    pub(crate) events: u64,
    pub(crate) events_lost: u64,
    pub(crate) calls: u64,
    pub(crate) last_call: u64,
    pub(crate) rings: u64,
    pub(crate) outside: u64,
}

impl Counters {
    /// Process events that found room in `EVENTS`.
    pub(crate) fn events_delivered(&self) -> u64 {
        // The kernel may count a loss between the readings of the two.
        self.events.saturating_sub(self.events_lost)
    }
}

/// Length of `struct dirty`.
const DIRTY_BYTES: usize = 24;
/// Length of `struct event`.
const EVENT_BYTES: usize = 184;
/// Length of `struct task_record`.
pub(crate) const TASK_BYTES: usize = 160;

/// `struct dirty`: one entry of `LOG`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DirtyRecord {
    pub(crate) ino: u64,
    pub(crate) slot: u32,
    pub(crate) generation: u32,
    pub(crate) interval: u64,
}

impl DirtyRecord {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() != DIRTY_BYTES {
            return None;
        }
        Some(Self {
            ino: u64_at(bytes, 0)?,
            slot: u32_at(bytes, 8)?,
            generation: u32_at(bytes, 12)?,
            interval: u64_at(bytes, 16)?,
        })
    }
}

pub(crate) const EVENT_FORK: u32 = 1;
pub(crate) const EVENT_EXEC: u32 = 2;
pub(crate) const EVENT_EXIT: u32 = 3;

/// `struct event`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EventRecord {
    pub(crate) kind: u32,
    pub(crate) slot: u32,
    pub(crate) tid: u32,
    pub(crate) tgid: u32,
    pub(crate) ns_tid: u32,
    pub(crate) ns_tgid: u32,
    pub(crate) parent_tgid: u32,
    pub(crate) exit_code: i32,
    pub(crate) start_boottime: u64,
    pub(crate) comm: String,
    pub(crate) path: String,
}

impl EventRecord {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() != EVENT_BYTES {
            return None;
        }
        Some(Self {
            kind: u32_at(bytes, 0)?,
            slot: u32_at(bytes, 4)?,
            tid: u32_at(bytes, 8)?,
            tgid: u32_at(bytes, 12)?,
            ns_tid: u32_at(bytes, 16)?,
            ns_tgid: u32_at(bytes, 20)?,
            parent_tgid: u32_at(bytes, 24)?,
            exit_code: u32_at(bytes, 28)?.cast_signed(),
            start_boottime: u64_at(bytes, 32)?,
            comm: decode_text(bytes.get(40..56)?),
            path: decode_text(bytes.get(56..184)?),
        })
    }
}

/// `struct task_record`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TaskRecord {
    pub(crate) tid: u32,
    pub(crate) tgid: u32,
    pub(crate) ns_tid: u32,
    pub(crate) ns_tgid: u32,
    pub(crate) parent_tgid: u32,
    pub(crate) exit_state: u32,
    pub(crate) running: u32,
    pub(crate) state: u32,
    pub(crate) start_boottime: u64,
    pub(crate) sum_exec_runtime: u64,
    pub(crate) nvcsw: u64,
    pub(crate) nivcsw: u64,
    pub(crate) pcount: u64,
    pub(crate) comm: String,
    /// None if the task is not in 64-bit code on x86-64.
    pub(crate) regs: Option<Registers>,
    /// A stop signal is pending for its process.
    pub(crate) stopping: bool,
}

/// Registers of a task at its entry into the kernel, with which it will return to user mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Registers {
    /// Number of the system call; negative outside a call.
    pub(crate) orig_ax: i64,
    /// Result of the call, if it has one already.
    pub(crate) ax: i64,
    pub(crate) ip: u64,
    pub(crate) sp: u64,
    pub(crate) si: u64,
    pub(crate) dx: u64,
    pub(crate) r10: u64,
}

impl TaskRecord {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() != TASK_BYTES {
            return None;
        }
        Some(Self {
            tid: u32_at(bytes, 0)?,
            tgid: u32_at(bytes, 4)?,
            ns_tid: u32_at(bytes, 8)?,
            ns_tgid: u32_at(bytes, 12)?,
            parent_tgid: u32_at(bytes, 16)?,
            exit_state: u32_at(bytes, 20)?,
            running: u32_at(bytes, 24)?,
            state: u32_at(bytes, 28)?,
            start_boottime: u64_at(bytes, 32)?,
            sum_exec_runtime: u64_at(bytes, 40)?,
            nvcsw: u64_at(bytes, 48)?,
            nivcsw: u64_at(bytes, 56)?,
            pcount: u64_at(bytes, 64)?,
            comm: decode_text(bytes.get(72..88)?),
            regs: Registers::decode(bytes.get(88..152)?)?,
            stopping: u64_at(bytes, 152)? != 0,
        })
    }
}

impl Registers {
    /// The outer None is a truncated record; the inner one means that the registers are unknown.
    fn decode(bytes: &[u8]) -> Option<Option<Self>> {
        if u64_at(bytes, 0)? == 0 {
            return Some(None);
        }
        Some(Some(Self {
            orig_ax: u64_at(bytes, 8)?.cast_signed(),
            ax: u64_at(bytes, 16)?.cast_signed(),
            ip: u64_at(bytes, 24)?,
            sp: u64_at(bytes, 32)?,
            si: u64_at(bytes, 40)?,
            dx: u64_at(bytes, 48)?,
            r10: u64_at(bytes, 56)?,
        }))
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes
        .get(at..at + 4)?
        .try_into()
        .ok()
        .map(u32::from_ne_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    bytes
        .get(at..at + 8)?
        .try_into()
        .ok()
        .map(u64::from_ne_bytes)
}

/// Decodes a C string in a field of fixed size. The sandbox chooses names, so any bytes may come.
fn decode_text(field: &[u8]) -> String {
    let end = field.iter().position(|b| *b == 0).unwrap_or(field.len());
    String::from_utf8_lossy(&field[..end]).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_of_wrong_length_is_not_decoded() {
        assert_eq!(DirtyRecord::decode(&[0; DIRTY_BYTES - 1]), None);
        assert_eq!(EventRecord::decode(&[0; EVENT_BYTES - 1]), None);
        assert_eq!(TaskRecord::decode(&[0; TASK_BYTES + 1]), None);
    }

    #[test]
    fn dirty_record_is_decoded_at_its_offsets() {
        let mut entry = [0u8; DIRTY_BYTES];
        entry[..8].copy_from_slice(&77u64.to_ne_bytes());
        entry[8..12].copy_from_slice(&5u32.to_ne_bytes());
        entry[12..16].copy_from_slice(&9u32.to_ne_bytes());
        entry[16..].copy_from_slice(&3u64.to_ne_bytes());
        assert_eq!(
            DirtyRecord::decode(&entry),
            Some(DirtyRecord {
                ino: 77,
                slot: 5,
                generation: 9,
                interval: 3
            })
        );
    }

    #[test]
    fn text_ends_at_first_zero_and_may_hold_any_bytes() {
        assert_eq!(decode_text(b"sh\0junk"), "sh");
        assert_eq!(decode_text(b"exactlyfull"), "exactlyfull");
        assert_eq!(decode_text(b"\xff\0"), "\u{fffd}");
    }
}
