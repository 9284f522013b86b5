//! The newest output of all jobs, and of the processes that they have left behind. `server` fills
//! it, and the host reads it for `tidepool logs`: see `docs/design/97-logs-and-resizing.md`.

use std::collections::{BTreeMap, VecDeque};
use std::time::SystemTime;
use tidepool_init::message::LogPiece;
use tidepool_init::{LOG_PIECE_OVERHEAD, MAX_LOG_BYTES, MAX_LOG_PIECE};

/// One job that prints a lot must not push out the output of all others.
const MAX_JOB_BYTES: usize = MAX_LOG_BYTES / 2;

struct Piece {
    time_us: u64,
    stderr: bool,
    offset: Option<u64>,
    data: Box<[u8]>,
}

impl Piece {
    fn count_bytes(&self) -> usize {
        self.data.len() + LOG_PIECE_OVERHEAD
    }
}

#[derive(Default)]
struct JobLog {
    pieces: VecDeque<Piece>,
    bytes: usize,
    was_read: bool,
}

impl JobLog {
    fn drop_oldest(&mut self) {
        self.bytes -= self.pieces.pop_front().map_or(0, |old| old.count_bytes());
    }
}

#[derive(Default)]
pub(crate) struct Log {
    /// No job in here is without pieces.
    jobs: BTreeMap<String, JobLog>,
    /// The sum over all jobs.
    bytes: usize,
    last_us: u64,
}

impl Log {
    /// Appends output that begins at `offset` of the job's stream, or came after the job's end.
    pub(crate) fn push(&mut self, job: &str, stderr: bool, mut offset: Option<u64>, data: &[u8]) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        for part in data.chunks(MAX_LOG_PIECE) {
            self.last_us = (now.as_micros() as u64).max(self.last_us + 1);
            let piece = Piece {
                time_us: self.last_us,
                stderr,
                offset,
                data: part.into(),
            };
            offset = offset.map(|offset| offset + part.len() as u64);
            self.change_job(job, |log| {
                log.bytes += piece.count_bytes();
                log.pieces.push_back(piece);
                while log.bytes > MAX_JOB_BYTES {
                    log.drop_oldest();
                }
            });
        }
        while self.bytes > MAX_LOG_BYTES
            && let Some(oldest) = self.find_oldest_job()
        {
            self.change_job(&oldest, JobLog::drop_oldest);
        }
    }

    /// Drops the output that the host has journaled, since every process image would contain it.
    /// It stays if a reader has begun with it here, and so needs its times and offsets.
    pub(crate) fn forget_job(&mut self, job: &str) {
        self.change_job(job, |log| {
            if !log.was_read {
                log.pieces.retain(|piece| piece.offset.is_none());
                log.pieces.shrink_to_fit();
                log.bytes = log.pieces.iter().map(Piece::count_bytes).sum();
            }
        });
    }

    /// Returns the pieces that are newer than `after_us`, oldest first.
    pub(crate) fn read(&mut self, after_us: u64) -> Vec<LogPiece> {
        let mut found = Vec::new();
        for (job, log) in &mut self.jobs {
            log.was_read = true;
            let new = (log.pieces.iter().rev()).take_while(|piece| piece.time_us > after_us);
            found.extend(new.map(|piece| LogPiece {
                time_us: piece.time_us,
                job: job.clone(),
                stderr: piece.stderr,
                offset: piece.offset,
                data: piece.data.to_vec(),
            }));
        }
        found.sort_unstable_by_key(|piece| piece.time_us);
        found
    }

    fn change_job(&mut self, job: &str, change: impl FnOnce(&mut JobLog)) {
        let log = self.jobs.entry(job.to_owned()).or_default();
        self.bytes -= log.bytes;
        change(log);
        self.bytes += log.bytes;
        if log.pieces.is_empty() {
            self.jobs.remove(job);
        }
    }

    fn find_oldest_job(&self) -> Option<String> {
        let first_time = |log: &JobLog| log.pieces.front().map(|piece| piece.time_us);
        let oldest = self.jobs.iter().min_by_key(|(_, log)| first_time(log));
        oldest.map(|(job, _)| job.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list_texts(log: &mut Log, after_us: u64) -> Vec<String> {
        let pieces = log.read(after_us).into_iter();
        Vec::from_iter(pieces.map(|piece| String::from_utf8(piece.data).unwrap()))
    }

    #[test]
    fn forgotten_job_keeps_only_later_output_unless_it_was_read() {
        let mut log = Log::default();
        log.push("read", false, Some(0), b"a");
        let first_us = log.read(0)[0].time_us;
        log.push("unread", false, Some(0), b"b");
        log.push("unread", true, None, b"c");
        log.push("read", false, Some(1), b"d");
        log.forget_job("read");
        log.forget_job("unread");
        assert_eq!(list_texts(&mut log, 0), ["a", "c", "d"]);
        assert_eq!(list_texts(&mut log, first_us), ["c", "d"]);
    }

    #[test]
    fn one_flood_leaves_the_output_of_others_and_many_stay_within_the_limit() {
        let (mut log, flood) = (Log::default(), vec![b'x'; 2 * MAX_LOG_BYTES]);
        log.push("quiet", false, None, b"ready");
        log.push("a", false, Some(0), &flood);
        assert_eq!(list_texts(&mut log, 0)[0], "ready");
        log.push("b", false, Some(0), &flood);
        log.push("c", false, Some(0), &flood);
        let pieces = log.read(0);
        assert!(pieces.iter().map(|p| p.data.len()).sum::<usize>() <= MAX_LOG_BYTES);
        let last = pieces.last().unwrap();
        assert_eq!(last.offset, Some((flood.len() - last.data.len()) as u64));
    }
}
