//! Tools that list, read, write and edit the files of a sandbox.

use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_basics::keyed_locks::KeyedLocks;
use tidepool_host_client::{calls, outlast_failover, read_start};
use tidepool_proto::api::files::{FileInfo, FileQuery};

use super::history::fetch_turns;
use crate::excerpt::count_fitting;
use crate::tool::{
    Caller, Effect, Result, Tool, add_warnings, build_list, choose_key, list_warnings,
    name_checkpoint, refuse,
};

/// The most bytes that one call reads.
const MAX_READ_BYTES: usize = 48 << 10;
/// The most bytes of a file that is written or edited.
const MAX_FILE_BYTES: usize = 4 << 20;

/// By the ids of sandboxes. Models send several edits of one file at once, and each edit must read
/// the result of the last.
static EDITS: LazyLock<KeyedLocks> = LazyLock::new(KeyedLocks::default);

fn build_query(path: String, service: Option<String>) -> FileQuery {
    FileQuery {
        path,
        service,
        ..FileQuery::default()
    }
}

/// Reads one byte more than `limit` if the file has it, so that the caller knows of a rest.
async fn read(caller: &Caller, sandbox: &str, query: &FileQuery, limit: usize) -> Result<Vec<u8>> {
    let call = &calls::read_file(sandbox, query);
    let attempt = || async move { read_start(caller.host.ask(call).await?, limit + 1).await };
    outlast_failover(attempt).await
}

async fn write(caller: &Caller, sandbox: &str, query: &FileQuery, data: Vec<u8>) -> Result<Value> {
    let bytes = data.len();
    check_size(bytes)?;
    let call = calls::write_file(sandbox, query, data.into());
    let written = caller.ask(call).await?;
    let mut result = json!({"path": written.path, "bytes": bytes});
    // The file is written, so the call must not fail now.
    let turns = fetch_turns(caller, sandbox, None).await.unwrap_or_default();
    let Some(turn) = turns.iter().find(|turn| turn.key == query.key) else {
        return Ok(result);
    };
    result["checkpoint"] = name_checkpoint(turn.turn).into();
    Ok(add_warnings(result, list_warnings(turn)))
}

fn check_size(bytes: usize) -> Result<()> {
    if bytes > MAX_FILE_BYTES {
        let text = format!("the file has over {MAX_FILE_BYTES} bytes; change it with run_command");
        return Err(refuse(text));
    }
    Ok(())
}

/// Lists a directory of a sandbox.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListFiles {
    /// The name of the sandbox.
    sandbox: String,
    /// Absolute, or relative to the sandbox's working directory.
    path: String,
    /// The number of levels to list. Default: 1.
    depth: Option<u32>,
    /// The container, if the sandbox has several services.
    service: Option<String>,
}

impl Tool for ListFiles {
    const NAME: &'static str = "list_files";
    const EFFECT: Effect = Effect::Reads;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let query = FileQuery {
            depth: self.depth,
            ..build_query(self.path, self.service)
        };
        let files = caller.ask(calls::list_dir(&self.sandbox, &query)).await?;
        Ok(build_list("files", &files, describe_file))
    }
}

fn describe_file(file: &FileInfo) -> Value {
    let mut described = json!({"path": file.path, "mode": file.format_mode(), "bytes": file.bytes});
    if let Some(link) = &file.link {
        described["link"] = link.as_str().into();
    }
    described
}

/// Reads up to 48 KiB of a file in a sandbox. The result has `text`, or `base64` if the bytes are
/// not UTF-8. If the file goes on, the result has the `next_offset` for a further call.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ReadFile {
    /// The name of the sandbox.
    sandbox: String,
    /// Absolute, or relative to the sandbox's working directory.
    path: String,
    /// The first byte to read. Default: 0.
    offset: Option<u64>,
    /// The container, if the sandbox has several services.
    service: Option<String>,
}

impl Tool for ReadFile {
    const NAME: &'static str = "read_file";
    const EFFECT: Effect = Effect::Reads;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let query = FileQuery {
            offset: self.offset,
            ..build_query(self.path, self.service)
        };
        let bytes = read(caller, &self.sandbox, &query, MAX_READ_BYTES).await?;
        Ok(describe_page(&bytes, self.offset.unwrap_or(0)))
    }
}

/// Describes the first [`MAX_READ_BYTES`] of `bytes`, which begin at `offset` of their file.
fn describe_page(bytes: &[u8], offset: u64) -> Value {
    let mut page = &bytes[..bytes.len().min(MAX_READ_BYTES)];
    if let Err(e) = std::str::from_utf8(page)
        && e.error_len().is_none()
        && page.len() < bytes.len()
    {
        // The page would end within a character.
        page = &page[..e.valid_up_to()];
    }
    let mut result = match std::str::from_utf8(page) {
        Ok(text) => {
            let end = text.floor_char_boundary(count_fitting(page.iter(), MAX_READ_BYTES));
            page = &page[..end];
            json!({"text": text[..end]})
        }
        Err(_) => json!({"base64": STANDARD.encode(page)}),
    };
    if page.len() < bytes.len() {
        result["next_offset"] = offset.saturating_add(page.len() as u64).into();
    }
    result
}

/// Creates or replaces a file in a sandbox, with any missing directories above it.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct WriteFile {
    /// The name of the sandbox.
    sandbox: String,
    /// Absolute, or relative to the sandbox's working directory.
    path: String,
    /// The whole content of the file, at most 4 MiB.
    content: String,
    /// The content is base64, and the file gets the decoded bytes.
    #[serde(default)]
    is_base64: bool,
    /// The container, if the sandbox has several services.
    service: Option<String>,
    /// A call that repeats this key writes nothing. With other content, the call fails.
    key: Option<String>,
}

impl Tool for WriteFile {
    const NAME: &'static str = "write_file";
    const EFFECT: Effect = Effect::Replaces;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let data = if self.is_base64 {
            let decoded = STANDARD.decode(&self.content);
            decoded.map_err(|e| refuse(format!("the content is not base64: {e}")))?
        } else {
            self.content.into_bytes()
        };
        let mut query = build_query(self.path, self.service);
        // A used key writes nothing, but the file may have changed since the first write.
        let check = self.key.is_some().then(|| (query.clone(), data.clone()));
        query.key = choose_key(self.key);
        let written = write(caller, &self.sandbox, &query, data).await?;
        let Some((query, data)) = check else {
            return Ok(written);
        };
        let differs = match read(caller, &self.sandbox, &query, data.len()).await {
            Err(e) if e.is_of_file() => false,
            found => found? != data,
        };
        let warning = "the file does NOT have this content: a call that repeats a key writes \
                       nothing, or the file has changed since; to write it, call without the key";
        let warnings = Vec::from_iter(differs.then(|| warning.to_owned()));
        Ok(add_warnings(written, warnings))
    }
}

/// Replaces one passage of a text file in a sandbox.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EditFile {
    /// The name of the sandbox.
    sandbox: String,
    /// Absolute, or relative to the sandbox's working directory.
    path: String,
    /// The passage, which must occur exactly once in the file.
    old_text: String,
    /// The text that takes its place.
    new_text: String,
    /// The container, if the sandbox has several services.
    service: Option<String>,
}

impl Tool for EditFile {
    const NAME: &'static str = "edit_file";
    const EFFECT: Effect = Effect::Replaces;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let sandbox = caller.ask(calls::show_sandbox(&self.sandbox)).await?;
        let id = sandbox.id.to_string();
        let _alone = EDITS.lock(&id).await;
        let mut query = build_query(self.path, self.service);
        let bytes = read(caller, &id, &query, MAX_FILE_BYTES).await?;
        check_size(bytes.len())?;
        let text = String::from_utf8(bytes);
        let text = text.map_err(|e| refuse(format!("the file is not UTF-8: {e}")))?;
        let edited = replace_once(&text, &self.old_text, &self.new_text)?;
        query.key = choose_key(None);
        check_size(edited.len())?;
        let error = match write(caller, &id, &query, edited.into_bytes()).await {
            Err(error) if error.is_of_file() => error,
            written => return written,
        };
        // A write keeps links and owners, so it works in place, and may have cut the file off.
        let found = read(caller, &id, &query, MAX_FILE_BYTES).await;
        query.key = choose_key(None);
        let is_whole = found.is_ok_and(|found| found == text.as_bytes())
            || write(caller, &id, &query, text.into_bytes()).await.is_ok();
        Err(refuse(match is_whole {
            true => format!("{error}; the file is as it was"),
            false => format!(
                "{error}; the file is now damaged, and a rollback to {} brings it back",
                name_checkpoint(sandbox.turn)
            ),
        }))
    }
}

fn replace_once(text: &str, old: &str, new: &str) -> Result<String> {
    match (text.find(old), text.rfind(old)) {
        (None, _) if text.replace("\r\n", "\n").contains(old) => Err(refuse(
            "the file's lines end with \\r\\n; end the lines of old_text and new_text so too",
        )),
        (None, _) => Err(refuse("old_text is not in the file; read the file again")),
        (first, last) if first == last => Ok(text.replacen(old, new, 1)),
        _ if old.is_empty() => Err(refuse(
            "old_text is empty; write_file replaces a whole file",
        )),
        _ => Err(refuse(
            "old_text is in the file more than once; add the lines around it",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_ends_between_characters_and_other_bytes_are_base64() {
        let text = format!("a{}", "é".repeat(MAX_READ_BYTES / 2));
        let page = describe_page(text.as_bytes(), 10);
        assert_eq!(page["text"], text[..MAX_READ_BYTES - 1]);
        assert_eq!(page["next_offset"], 10 + MAX_READ_BYTES - 1);
        assert_eq!(describe_page(b"a\xc3", 0), json!({"base64": "YcM="}));
        assert_eq!(
            describe_page(&[0; 10_000], 0)["next_offset"],
            MAX_READ_BYTES / 6
        );
        assert_eq!(describe_page(b"", 0), json!({"text": ""}));
    }

    #[test]
    fn passage_must_occur_exactly_once() {
        assert_eq!(replace_once("a b a", "b", "c").unwrap(), "a c a");
        for (text, old) in [("a b a", "a"), ("aaa", "aa"), ("a", "b"), ("a", "")] {
            assert!(replace_once(text, old, "c").is_err(), "{old:?} in {text}");
        }
        for (old, cause) in [("a\nb", "\\r\\n"), ("", "is empty")] {
            let error = replace_once("a\r\nb", old, "c").unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }
}
