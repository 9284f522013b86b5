//! Reads the journaled output of a turn's command in pages. The API calls this.

use std::ops::Range;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_proto::api::changes::{OutputPage, OutputRange, StreamPage};
use tidepool_proto::turn::Output;
use tidepool_proto::{MAX_CHUNK_LEN, TurnNo};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::store::transfer::Store;

const DEFAULT_BYTES: u32 = 64 << 10;
const MAX_BYTES: u32 = 1 << 20;

pub(crate) async fn read_turn_output(
    host: &Host,
    which: &SandboxRef,
    turn: TurnNo,
    range: &OutputRange,
) -> Result<OutputPage> {
    let id = host.sandboxes.look_up(which).await?.id;
    let stored = host.store.read_turns(id, turn, 1).await?.pop();
    let stored = stored.filter(|stored| stored.record.turn == turn);
    let stored = stored.ok_or_else(|| {
        HostError::not_found(format!("there is no turn {turn}; see `tidepool turn list`"))
    })?;
    let Some(result) = stored.record.result else {
        return Err(HostError::not_found(format!("turn {turn} ran no command")));
    };
    let start = range.skip.unwrap_or(0) as usize;
    let wanted = start..start + range.limit.unwrap_or(DEFAULT_BYTES).min(MAX_BYTES) as usize;
    Ok(OutputPage {
        stdout: read_stream(&host.store, &result.stdout, &wanted).await?,
        stderr: read_stream(&host.store, &result.stderr, &wanted).await?,
        truncated: result.truncated,
    })
}

async fn read_stream(store: &Store, output: &Output, wanted: &Range<usize>) -> Result<StreamPage> {
    Ok(StreamPage {
        data: STANDARD.encode(read_range(store, output, wanted).await?),
        total_bytes: match output {
            Output::Inline(bytes) => bytes.len() as u64,
            Output::Stored(blob) => blob.len,
        },
    })
}

/// Reads a part of a journaled stream.
pub(super) async fn read_range(
    store: &Store,
    output: &Output,
    wanted: &Range<usize>,
) -> Result<Vec<u8>> {
    let blob = match output {
        Output::Stored(blob) => blob,
        Output::Inline(bytes) => return Ok(select_wanted(bytes, 0, wanted).to_vec()),
    };
    // Hosts fill every chunk but the last. The format allows shorter ones, which cannot be skipped.
    let are_full = blob.chunks.len() as u64 == blob.len.div_ceil(MAX_CHUNK_LEN as u64);
    let first = if are_full {
        wanted.start / MAX_CHUNK_LEN
    } else {
        0
    };
    let (mut bytes, mut offset) = (Vec::new(), first * MAX_CHUNK_LEN);
    for name in blob.chunks.iter().skip(first) {
        if offset >= wanted.end {
            break;
        }
        for body in store.client.get(&[*name]).await? {
            let chunk = store.key.open(name, &body)?;
            bytes.extend_from_slice(select_wanted(&chunk, offset, wanted));
            offset += chunk.len();
        }
    }
    Ok(bytes)
}

/// Returns the wanted part of a piece that begins at `offset` of its stream.
fn select_wanted<'a>(piece: &'a [u8], offset: usize, wanted: &Range<usize>) -> &'a [u8] {
    let locate = |position: usize| position.saturating_sub(offset).min(piece.len());
    &piece[locate(wanted.start)..locate(wanted.end)]
}
