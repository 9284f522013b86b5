//! The reference tracer: loads `bpf/tracer.bpf.c` and reads its records, as a security tool does.
//! `compare` measures its cost beside that of the probes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};
use aya::maps::{MapData, PerCpuArray, RingBuf};
use aya::programs::RawTracePoint;
use aya::{Btf, Ebpf, EbpfLoader, include_bytes_aligned};

static OBJECT: &[u8] = include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tracer.o"));

/// How long the reader sleeps if there are no records.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// An attached tracer. Dropping it detaches it.
pub(crate) struct Tracer {
    ebpf: Ebpf,
    stop: Arc<AtomicBool>,
    received: Arc<AtomicU64>,
    reader: Option<JoinHandle<()>>,
}

/// The number of records of a tracer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TracedRecords {
    pub(crate) records: u64,
    /// Records lost because the ring buffer was full.
    pub(crate) lost: u64,
}

impl Tracer {
    /// Traces the system calls of one pid namespace.
    pub(crate) fn load(pid_ns_inode: u64) -> Result<Self> {
        let namespace =
            u32::try_from(pid_ns_inode).context("the inode of a pid namespace has 32 bits")?;
        let btf = Btf::from_sys_fs()?;
        let mut ebpf = EbpfLoader::new()
            .btf(&btf)
            .override_global("PID_NS", &namespace, true)
            .load(OBJECT)
            .context("loading the tracer")?;
        for (name, tracepoint) in [("ref_enter", "sys_enter"), ("ref_exit", "sys_exit")] {
            let program = ebpf.program_mut(name);
            let program = program.with_context(|| format!("tracer.o has no program {name}"))?;
            let program: &mut RawTracePoint = program.try_into()?;
            program.load()?;
            program.attach(tracepoint)?;
        }
        let ring = ebpf
            .take_map("CALLS")
            .context("tracer.o has no map CALLS")?;
        let ring = RingBuf::try_from(ring)?;
        let (stop, received) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let reader = std::thread::Builder::new().name("tracer".into()).spawn({
            let (stop, received) = (stop.clone(), received.clone());
            move || read_records(ring, &stop, &received)
        })?;
        Ok(Self {
            ebpf,
            stop,
            received,
            reader: Some(reader),
        })
    }

    /// Detaches the tracer and returns its counts.
    pub(crate) fn finish(mut self) -> Result<TracedRecords> {
        self.stop_reader();
        let lost = self.ebpf.map("LOST").context("tracer.o has no map LOST")?;
        let lost: PerCpuArray<_, u64> = lost.try_into()?;
        let lost = lost.get(&0, 0)?.iter().sum();
        let records = self.received.load(Ordering::Relaxed);
        Ok(TracedRecords { records, lost })
    }

    fn stop_reader(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(reader) = self.reader.take() {
            let _ = reader.join();
        }
    }
}

/// Reads records until there are none and `stop` is set.
fn read_records(mut ring: RingBuf<MapData>, stop: &AtomicBool, received: &AtomicU64) {
    loop {
        let mut count = 0;
        while let Some(record) = ring.next() {
            // Read every byte, as a real tool does.
            std::hint::black_box(record.iter().fold(0u8, |a, b| a ^ b));
            count += 1;
        }
        received.fetch_add(count, Ordering::Relaxed);
        if count == 0 {
            if stop.load(Ordering::Relaxed) {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        self.stop_reader();
    }
}
