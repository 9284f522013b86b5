//! Passes the lines of stdin on. The SDK would drop a request that is no valid text without an
//! answer, such as one with half a surrogate pair.

use rmcp::model::RequestId;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, DuplexStream};

/// The method that stands for such a request. Its parameter `error` has the cause.
pub(crate) const UNREADABLE: &str = "tidepool/unreadable";
const BUFFER_BYTES: usize = 64 << 10;

pub(crate) fn open_stdin() -> DuplexStream {
    let (mut writer, reader) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(async move {
        let mut lines = BufReader::new(tokio::io::stdin()).split(b'\n');
        while let Ok(Some(line)) = lines.next_segment().await {
            let mut line = replace_unreadable(&line).unwrap_or(line);
            line.push(b'\n');
            if writer.write_all(&line).await.is_err() {
                return;
            }
        }
    });
    reader
}

fn replace_unreadable(line: &[u8]) -> Option<Vec<u8>> {
    #[derive(Deserialize)]
    struct Request {
        id: RequestId,
    }
    let error = serde_json::from_slice::<Value>(line).err()?.to_string();
    let Request { id } = serde_json::from_slice(line).ok()?;
    let params = json!({"error": error});
    let request = json!({"jsonrpc": "2.0", "id": id, "method": UNREADABLE, "params": params});
    Some(request.to_string().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_with_half_a_pair_is_replaced_and_keeps_its_id() {
        let replaced = replace_unreadable(br#"{"params": {"a": "\ud83d"}, "id": 41}"#);
        let replaced: Value = serde_json::from_slice(&replaced.expect("a request")).expect("JSON");
        assert_eq!(
            (&replaced["id"], &replaced["method"]),
            (&json!(41), &json!(UNREADABLE))
        );
        assert_eq!(
            replace_unreadable(br#"{"a": "\ud83d\ude00", "id": 1}"#),
            None
        );
    }
}
