//! Passes the content of an upload to the file tool, for `files.rs`.

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use tidepool_proto::api::files::FileQuery;
use tidepool_runtime::{AlignedHasher, InputPipe, JobControl};
use tokio::sync::mpsc;

use crate::error::{HostError, Result};

/// The hex digits of a content's digest that a turn keeps.
const DIGEST_DIGITS: usize = 32;
/// The pieces that are received while earlier pieces are written.
const WAITING_PIECES: usize = 8;

/// The input of a file tool.
pub(super) struct ToolInput {
    pub(super) control: JobControl,
    /// Without a pipe, the content goes through init.
    pub(super) pipe: Option<InputPipe>,
}

impl ToolInput {
    /// Returns whether the tool has accepted all pieces.
    async fn write(&self, pieces: Vec<Bytes>) -> bool {
        if let Some(pipe) = &self.pipe {
            return pipe.write_all(pieces).await.is_ok();
        }
        for piece in pieces {
            if self.control.stdin(&piece).await.is_err() {
                return false;
            }
        }
        true
    }
}

/// Reads a body to its end, and passes it to the tool until the tool stops accepting input. Returns
/// the digest of the content and the mode, if a repeated request can be compared with that digest.
pub(super) async fn send_content(
    content: Body,
    mut tool: Option<ToolInput>,
    query: &FileQuery,
) -> Result<Option<String>> {
    let (sender, mut waiting) = mpsc::channel(WAITING_PIECES);
    let pass_on = async {
        let mut pieces = Vec::new();
        while waiting.recv_many(&mut pieces, WAITING_PIECES).await > 0 {
            let pieces = std::mem::take(&mut pieces);
            if let Some(input) = &tool
                && !input.write(pieces).await
            {
                // The tool has ended, or else dropping its job ends it. Its input stays open, so
                // it cannot take a part of the content for all of it.
                tool = None;
            }
        }
    };
    let (digest, ()) = tokio::join!(receive_content(content, sender, query), pass_on);
    let digest = digest?;
    if let Some(ToolInput { control, pipe }) = tool {
        drop(pipe);
        // If this fails, the tool's output tells why.
        let _ = control.close_stdin().await;
    }
    Ok(digest)
}

async fn receive_content(
    content: Body,
    sender: mpsc::Sender<Bytes>,
    query: &FileQuery,
) -> Result<Option<String>> {
    let is_compared = !query.key.is_empty() && !query.defer;
    let mut hasher = is_compared.then(|| AlignedHasher::new(blake3::Hasher::new()));
    if let Some(hasher) = &mut hasher {
        hasher.update(&query.mode.map_or(u64::MAX, u64::from).to_le_bytes());
    }
    let mut pieces = content.into_data_stream();
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(describe_broken_upload)?;
        if let Some(hasher) = &mut hasher {
            hasher.update(&piece);
        }
        // The receiver lives until the sender is dropped.
        let _ = sender.send(piece).await;
    }
    Ok(hasher.map(|hasher| hasher.finalize().to_hex()[..DIGEST_DIGITS].to_owned()))
}

pub(super) fn describe_broken_upload(e: axum::Error) -> HostError {
    HostError::invalid(format!("the upload was cut off: {e}"))
}
