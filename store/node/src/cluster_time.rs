//! This node's view of the time that the cluster agrees on, and the file that keeps a lone node's
//! part of it. `membership::clocks` feeds it. See `docs/design/115-agreed-time.md`.

use std::io;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tidepool_basics::clock::now_ms;
use tidepool_store_state_machine::agreed_time::{AgreedTime, ClockReading, ClockWatch, Clocks};
use tidepool_store_state_machine::lone_clock::LoneClock;

use crate::clock::Clock;
use crate::error::StoreError;
use crate::storage::files;

const FILE: &str = "clock.json";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct SavedClock {
    /// The monotonic clock counts from this boot.
    boot_id: String,
    clock: LoneClock,
}

pub(crate) struct ClusterTime {
    path: PathBuf,
    boot_id: String,
    watch: Mutex<ClockWatch>,
    saved: Mutex<SavedClock>,
}

pub(crate) fn read_uptime_ms() -> u64 {
    Clock.now().as_millis() as u64
}

impl ClusterTime {
    pub(crate) fn load(data: &Path) -> Result<Self, StoreError> {
        let path = data.join(FILE);
        let saved: SavedClock = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes)
                .map_err(|e| StoreError::Damaged(format!("{} is damaged: {e}", path.display())))?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => SavedClock::default(),
            Err(e) => return Err(StoreError::io(path, e)),
        };
        let boot_id = std::fs::read_to_string(BOOT_ID).unwrap_or_default();
        let mut clock = saved.clock.clone();
        if boot_id.is_empty() || boot_id != saved.boot_id {
            clock.stop();
        }
        Ok(Self {
            path,
            boot_id,
            watch: Mutex::new(ClockWatch::new(clock)),
            saved: Mutex::new(saved),
        })
    }

    /// Returns `None` while no majority of the clocks confirms a time.
    pub(crate) fn read(&self) -> Option<AgreedTime> {
        self.watch.lock().read_time(read_uptime_ms())
    }

    /// Returns the time for a use that happens now.
    pub(crate) fn read_stamp_ms(&self) -> Option<u64> {
        self.read().map(|time| time.latest_ms)
    }

    pub(crate) fn read_clocks(&self) -> ClockReading {
        ClockReading {
            wall_ms: now_ms(),
            agreed: self.read(),
        }
    }

    pub(crate) fn is_disputed(&self) -> bool {
        self.watch.lock().is_disputed()
    }

    /// Compares this node's clocks with those of all other nodes.
    pub(crate) fn observe(&self, others: &[Option<ClockReading>]) {
        let mut watch = self.watch.lock();
        watch.observe(Clocks {
            uptime_ms: read_uptime_ms(),
            wall_ms: now_ms(),
            others,
        });
    }

    /// Writes the file if its content has changed, which only a boot or a jump causes.
    pub(crate) fn save(&self) -> Result<(), StoreError> {
        let present = SavedClock {
            boot_id: self.boot_id.clone(),
            clock: self.watch.lock().lone_clock().clone(),
        };
        let mut saved = self.saved.lock();
        if *saved != present {
            let text = serde_json::to_vec(&present).expect("a clock has only numbers");
            files::write_atomic(&self.path, &text, 0o600)?;
            *saved = present;
        }
        Ok(())
    }
}
