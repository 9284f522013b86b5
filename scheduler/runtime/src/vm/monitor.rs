//! The commands that the host gives QEMU, by its machine protocol.

use super::blocks::read_bitmap;
use super::jail::{BLOCKS, DEVICES, Jail};
use serde_json::{Value, json};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const REPLY_TIME: Duration = Duration::from_secs(30);
/// Limit of all replies and events on one connection.
const MAX_REPLY_BYTES: u64 = 16 << 20;
const MAX_DEVICE_BYTES: u64 = 16 << 20;
/// The bitmap that QEMU writes to, and a copy of it that can be exported.
const WRITTEN: &str = "written";
const TAKEN: &str = "taken";

pub struct Monitor {
    stream: BufReader<io::Take<UnixStream>>,
    root: PathBuf,
}

fn connect(path: &Path) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(path)?;
    stream.set_read_timeout(Some(REPLY_TIME))?;
    stream.set_write_timeout(Some(REPLY_TIME))?;
    Ok(stream)
}

impl Monitor {
    pub(super) fn connect(jail: Jail<'_>) -> io::Result<Self> {
        let stream = BufReader::new(connect(&jail.monitor())?.take(MAX_REPLY_BYTES));
        let mut monitor = Self {
            stream,
            root: jail.root(),
        };
        monitor.run("qmp_capabilities", json!({}))?;
        Ok(monitor)
    }

    fn run(&mut self, command: &str, arguments: Value) -> io::Result<Value> {
        // QEMU may still owe a reply to an earlier daemon.
        let id = rand::random::<u16>();
        let request = json!({"execute": command, "arguments": arguments, "id": id}).to_string();
        self.stream
            .get_mut()
            .get_mut()
            .write_all(request.as_bytes())?;
        let began = Instant::now();
        while began.elapsed() < REPLY_TIME {
            let mut line = String::new();
            match self.stream.read_line(&mut line) {
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Ok(0) => return Err(io::Error::other(format!("QEMU ended during {command}"))),
                read => read?,
            };
            let reply: Value = serde_json::from_str(&line)?;
            if reply["id"] == id {
                let refusal = || {
                    format!(
                        "QEMU refused {command}: {:.300}",
                        reply["error"].to_string()
                    )
                };
                return reply
                    .get("return")
                    .cloned()
                    .ok_or_else(|| io::Error::other(refusal()));
            }
        }
        Err(io::Error::other(format!(
            "QEMU did not respond to {command}"
        )))
    }

    fn wait_until(&mut self, query: &str, is_done: impl Fn(&Value) -> bool) -> io::Result<()> {
        let began = Instant::now();
        while !is_done(&self.run(query, json!({}))?) {
            if began.elapsed() > REPLY_TIME {
                return Err(io::Error::other(format!("QEMU stays busy, by {query}")));
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Returns a version such as `10.0.13`. An adopted QEMU may be older than the installed QEMU.
    pub fn read_version(&mut self) -> io::Result<String> {
        let reply = self.run("query-version", json!({}))?;
        match ["major", "minor", "micro"].map(|part| reply["qemu"][part].as_u64()) {
            [Some(major), Some(minor), Some(micro)] => Ok(format!("{major}.{minor}.{micro}")),
            _ => Err(io::Error::other("QEMU sent an invalid version")),
        }
    }

    /// Stops the guest's CPUs and clocks, and waits for the requests to its disk.
    pub fn stop(&mut self) -> io::Result<()> {
        self.run("stop", json!({})).map(drop)
    }

    pub fn go_on(&mut self) -> io::Result<()> {
        self.run("cont", json!({})).map(drop)
    }

    /// Returns whether QEMU has stopped the guest because the host's disk had no space for a write.
    /// [`Self::go_on`] repeats that write.
    pub fn is_waiting_for_space(&mut self) -> io::Result<bool> {
        Ok(self.run("query-status", json!({}))?["status"] == "io-error")
    }

    /// Returns the state of a stopped guest without its memory and disk. The command needs no Xen.
    pub fn save_devices(&mut self) -> io::Result<Vec<u8>> {
        self.run(
            "xen-save-devices-state",
            json!({"filename": DEVICES, "live": false}),
        )?;
        let mut state = Vec::new();
        File::open(self.root.join(DEVICES))?
            .take(MAX_DEVICE_BYTES)
            .read_to_end(&mut state)?;
        Ok(state)
    }

    /// QEMU ends if it cannot load them.
    pub(super) fn load_devices(&mut self) -> io::Result<()> {
        self.run(
            "migrate-incoming",
            json!({"uri": format!("file:{DEVICES}")}),
        )?;
        self.wait_until("query-migrate", |reply| reply["status"] == "completed")?;
        self.run("blockdev-set-active", json!({"active": true}))
            .map(drop)
    }

    pub(super) fn serve_blocks(&mut self) -> io::Result<()> {
        let address = json!({"type": "unix", "data": {"path": BLOCKS}});
        self.run("nbd-server-start", json!({"addr": address}))
            .map(drop)
    }

    pub(super) fn begin_tracking_blocks(&mut self) -> io::Result<()> {
        [WRITTEN, TAKEN].into_iter().try_for_each(|name| {
            let bitmap = json!({"node": "disk", "name": name, "granularity": 4096, "disabled": name == TAKEN});
            self.run("block-dirty-bitmap-add", bitmap).map(drop)
        })
    }

    /// Takes the ranges of the disk that were written or discarded since the last take.
    pub fn take_written_blocks(&mut self, disk_bytes: u64) -> io::Result<Vec<Range<u64>>> {
        // The export of the last take, if there was one.
        let _ = self.run("block-export-del", json!({"id": TAKEN, "mode": "hard"}));
        self.wait_until("query-block-exports", |reply| *reply == json!([]))?;
        let clear = |name| json!({"type": "block-dirty-bitmap-clear", "data": {"node": "disk", "name": name}});
        let merge = json!({"node": "disk", "target": TAKEN, "bitmaps": [WRITTEN]});
        let merge = json!({"type": "block-dirty-bitmap-merge", "data": merge});
        self.run(
            "transaction",
            json!({"actions": [clear(TAKEN), merge, clear(WRITTEN)]}),
        )?;
        let export = json!({"type": "nbd", "id": TAKEN, "node-name": "disk", "bitmaps": [TAKEN]});
        self.run("block-export-add", export)?;
        read_bitmap(connect(&self.root.join(BLOCKS))?, "disk", TAKEN, disk_bytes)
    }

    /// Returns whether the disk may have been written since the last take. Quicker than a take.
    pub fn has_written_blocks(&mut self) -> io::Result<bool> {
        let nodes = self.run("query-named-block-nodes", json!({}))?;
        let mut bitmaps = nodes[0]["dirty-bitmaps"].as_array().into_iter().flatten();
        Ok(!bitmaps.any(|bitmap| bitmap["name"] == WRITTEN && bitmap["count"] == 0))
    }
}
