//! Reads the log of a sandbox in pages, for the API. It wakes no sandbox.
//!
//! The log has three sources: init, the rows that `sandbox/log_keeper.rs` has saved of init's log,
//! and the journal. See `docs/design/97-logs-and-resizing.md`.

mod cursor;
mod merge;

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_proto::TurnNo;
use tidepool_proto::api::SandboxState;
use tidepool_proto::api::files::FILE_TOOL;
use tidepool_proto::api::logs::{LogEntry, LogPage, LogQuery};
use tidepool_proto::turn::{Output, TurnRecord};
use tidepool_runtime::{LogPiece, PIPED_SSH_PREFIX};

use self::cursor::Cursor;
use self::merge::{Journaled, Merge, keep_tail};
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::key::ENTRYPOINT_KEY;
use crate::operations::turn_output::read_range;
use crate::sandbox::Sandbox;
use crate::sandbox::log_keeper::name_service_key;
use crate::store::records::StoredTurn;

/// One page reaches back so many turns, and has so many bytes of the journal at most.
const MAX_TURNS: u64 = 10_000;
const MAX_PAGE_BYTES: u64 = 4 << 20;
/// A page has so many of the last bytes of one stream.
const MAX_STREAM_BYTES: u64 = 1 << 20;
const TURNS_AT_ONCE: u64 = 200;
/// A request waits so long for new output, and asks init at these intervals.
const WAIT_TIME: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);
/// The pause of a request whose sandbox does not run here. The next one may find it elsewhere.
const ABSENT_PAUSE: Duration = Duration::from_millis(500);

const OLD_INIT: &str = "an older release has started this sandbox's processes, so the log has \
                        only the output of commands that have ended";
const LEFT_OUT: &str = "the log leaves out older output of commands; the web console shows the \
                        whole output of each turn";

/// The sandbox at one moment.
#[derive(Default)]
struct Sighting {
    turn: u64,
    epoch: u64,
    /// Init has answered.
    is_live: bool,
    is_stopped: bool,
    pieces: Vec<LogPiece>,
    notes: Vec<String>,
}

struct Reader<'a> {
    host: &'a Host,
    sandbox: &'a Sandbox,
    query: &'a LogQuery,
    /// `None` before the first page.
    after: Option<Cursor>,
}

pub(crate) async fn read_log(host: &Host, which: &SandboxRef, query: &LogQuery) -> Result<LogPage> {
    let sandbox = host.sandboxes.resolve(which).await?;
    let mut query = query.clone();
    if let Some(service) = &query.service {
        sandbox.record.choose_service(Some(service))?;
        if query.key.replace(name_service_key(service)).is_some() {
            return Err(HostError::invalid("give either a service or a key"));
        }
    }
    if let Some(main) = &sandbox.record.main_command
        && query.key.as_deref() == Some(ENTRYPOINT_KEY)
    {
        query.key = Some(main.key.clone());
    }
    let mut reader = Reader {
        host,
        sandbox: &sandbox,
        query: &query,
        after: query.after.as_deref().map(str::parse).transpose()?,
    };
    let (until, had_ended) = (Instant::now() + WAIT_TIME, reader.has_main_ended());
    loop {
        let (page, next) = reader.read_page().await?;
        let has_news = page.is_stopped || !page.entries.is_empty() || !page.notes.is_empty();
        if has_news || page.has_main_ended != had_ended || !query.wait || Instant::now() > until {
            return Ok(page);
        }
        if !next.was_live {
            tokio::time::sleep(ABSENT_PAUSE).await;
            return Ok(page);
        }
        tokio::time::sleep(POLL).await;
        reader.after = Some(next);
    }
}

impl Reader<'_> {
    fn has_main_ended(&self) -> bool {
        let main = self.sandbox.settings.main_command();
        let main = main.filter(|main| self.query.key.as_ref().is_none_or(|key| *key == main.key));
        main.is_some_and(|main| main.exit_code.is_some())
    }

    async fn read_page(&self) -> Result<(LogPage, Cursor)> {
        let (query, before) = (self.query, self.after.clone().unwrap_or_default());
        let has_main_ended = self.has_main_ended();
        let mut now = match self.look_at_instance(&before).await {
            Some(sighting) => sighting,
            None => self.look_at_store().await?,
        };
        // Otherwise the rows have nothing that init lacks, or that the reader has not seen.
        let has_changed = before.was_live || now.is_stopped || now.turn != before.turn;
        if now.epoch != before.epoch || self.after.is_none() || (!now.is_live && has_changed) {
            let saved = self.host.store.read_log(self.sandbox.id).await?;
            now.pieces.extend(saved);
        }
        (now.pieces).retain(|piece| query.key.as_ref().is_none_or(|key| *key == piece.job));
        let (seen_turn, tail) = (before.turn, query.tail.filter(|_| self.after.is_none()));
        let mut merge = Merge::new(before, now.pieces);
        if !self
            .add_turns(&mut merge, seen_turn, now.turn, tail)
            .await?
        {
            now.notes.push(LEFT_OUT.into());
        }
        let (mut pieces, mut next) = merge.finish();
        (next.turn, next.epoch, next.was_live) = (now.turn.max(seen_turn), now.epoch, now.is_live);
        pieces.retain(|piece| piece.time_us / 1000 >= query.since_ms.unwrap_or(0));
        if let Some(lines) = tail {
            keep_tail(&mut pieces, lines);
        }
        let page = LogPage {
            sandbox: self.sandbox.id,
            entries: pieces.into_iter().map(describe_piece).collect(),
            next: next.to_string(),
            is_stopped: now.is_stopped,
            has_main_ended,
            notes: now.notes,
        };
        Ok((page, next))
    }

    /// Asks init, if the sandbox runs here. Under the lock, its log and the newest turn agree.
    async fn look_at_instance(&self, before: &Cursor) -> Option<Sighting> {
        let (sandbox, is_first) = (self.sandbox, self.after.is_none());
        let state = sandbox.lock_turn_state().await;
        let mut now = Sighting {
            turn: state.turn.0,
            epoch: state.running.as_ref().map(|_| state.epoch.0)?,
            ..Sighting::default()
        };
        let Some(running) = sandbox.find_thawed(&state) else {
            return Some(now);
        };
        let read = sandbox
            .log(self.host)
            .read_init_log(running, before.time_us);
        match read.await {
            Ok(pieces) => {
                (now.notes).extend((is_first && pieces.is_none()).then(|| OLD_INIT.to_owned()));
                (now.pieces, now.is_live) = (pieces.unwrap_or_default(), true);
            }
            Err(e) if is_first => now.notes.push(format!("the newest output is missing: {e}")),
            // A later page gets these turns together with their pieces.
            Err(_) => now.turn = before.turn,
        }
        Some(now)
    }

    async fn look_at_store(&self) -> Result<Sighting> {
        let (host, sandbox) = (self.host, self.sandbox);
        let (mut stored, record) = sandbox.in_store(&host.store).load_record().await?;
        let mut is_stopped = record.asleep_since_ms.is_none()
            && !host.claims.is_wanted(sandbox.id).await?
            && host.comebacks.load(sandbox.id)?.is_none();
        if is_stopped {
            // It may have fallen asleep, or started here, between these readings.
            let first = std::mem::replace(
                &mut stored,
                sandbox.in_store(&host.store).load_record().await?.0,
            );
            is_stopped = (first.meta_version, first.epoch) == (stored.meta_version, stored.epoch)
                && sandbox.state() == SandboxState::Dead;
        }
        Ok(Sighting {
            turn: stored.last_turn.0,
            epoch: stored.epoch.0,
            is_stopped,
            ..Sighting::default()
        })
    }

    /// Adds the output of the turns after `seen` up to `newest`, from the newest backwards. Returns
    /// false if a limit has left wanted output out.
    async fn add_turns(
        &self,
        merge: &mut Merge,
        seen: u64,
        newest: u64,
        tail: Option<u32>,
    ) -> Result<bool> {
        let (oldest, mut end) = (seen.max(newest.saturating_sub(MAX_TURNS)), newest);
        let (mut budget, mut is_whole) = (MAX_PAGE_BYTES, true);
        while end > oldest {
            let start = oldest.max(end.saturating_sub(TURNS_AT_ONCE));
            let (store, count) = (&self.host.store, (end - start) as u32);
            let read = store.read_turns(self.sandbox.id, TurnNo(start + 1), count);
            let mut turns = read.await?;
            turns.retain(|turn| turn.record.turn.0 <= end);
            while let Some(StoredTurn { record: turn, .. }) = turns.pop() {
                if turn.ended_ms < self.query.since_ms.unwrap_or(0) {
                    return Ok(is_whole);
                }
                is_whole &= self.add_turn(merge, &turn, &mut budget).await?;
                if merge.fills(tail) {
                    return Ok(true);
                }
                if budget == 0 {
                    return Ok(false);
                }
            }
            end = start;
        }
        Ok(is_whole && oldest == seen)
    }

    /// Returns false if only the end of the turn's output fits.
    async fn add_turn(
        &self,
        merge: &mut Merge,
        turn: &TurnRecord,
        budget: &mut u64,
    ) -> Result<bool> {
        let is_wanted = self.query.key.as_ref().is_none_or(|key| *key == turn.key)
            && !turn.command.starts_with(FILE_TOOL[0]);
        let Some(result) = turn.result.as_ref().filter(|_| is_wanted) else {
            return Ok(true);
        };
        let mut is_whole = true;
        let stdout = (!turn.key.starts_with(PIPED_SSH_PREFIX)).then_some((&result.stdout, false));
        for (output, is_stderr) in [(&result.stderr, true)].into_iter().chain(stdout) {
            let stream = Journaled {
                key: &turn.key,
                is_stderr,
                len: match output {
                    Output::Inline(bytes) => bytes.len() as u64,
                    Output::Stored(blob) => blob.len,
                },
                is_truncated: result.truncated,
                ended_us: turn.ended_ms * 1000 + 999,
            };
            let wanted = stream.len - merge.find_start(&stream);
            let taken = wanted.min(MAX_STREAM_BYTES).min(*budget);
            (is_whole, *budget) = (is_whole && taken == wanted, *budget - taken);
            if taken > 0 {
                let range = (stream.len - taken) as usize..stream.len as usize;
                let data = read_range(&self.host.store, output, &range).await?;
                merge.add_journaled(&stream, data);
            }
        }
        Ok(is_whole)
    }
}

fn describe_piece(piece: LogPiece) -> LogEntry {
    LogEntry {
        time_ms: piece.time_us / 1000,
        key: piece.job,
        is_stderr: piece.stderr,
        data: STANDARD.encode(piece.data),
    }
}
