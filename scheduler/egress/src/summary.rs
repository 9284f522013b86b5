//! The few words by which a person tells two writes to one path apart. Readers of a ledger see
//! them, so they quote only fields that hold no secret.

use http::request;
use serde_json::Value;

use crate::message::parse_json;
use crate::volatile::list_lasting_parameters;

/// Fields that name an operation or its subject.
const FIELDS: [&str; 8] = [
    "method",
    "operationname",
    "action",
    "name",
    "title",
    "subject",
    "secretid",
    "model",
];
const SECRET_WORDS: [&str; 8] = [
    "key", "secret", "pass", "pwd", "token", "code", "auth", "cred",
];
const MAX_WORDS: usize = 4;

pub(crate) fn summarize_write(head: &request::Parts, body: &[u8]) -> String {
    let mut words = Vec::new();
    let target = head.headers.get("x-amz-target");
    let target = target.and_then(|target| target.to_str().ok()?.rsplit('.').next());
    words.extend(target.map(String::from));
    for (name, text) in list_lasting_parameters(head.uri.query().unwrap_or_default()) {
        let lower = name.to_ascii_lowercase();
        let is_secret = SECRET_WORDS.iter().any(|word| lower.contains(word));
        words.push(if is_secret { name } else { text }.to_owned());
    }
    if head.uri.path().ends_with("/git-receive-pack") {
        words.extend(find_pushed_ref(body));
    } else if let Some(json) = parse_json(body) {
        // The last two are the parts of a call of MCP.
        for object in [&json, &json["params"], &json["params"]["arguments"]] {
            let fields = object.as_object().into_iter().flatten();
            let named = fields.filter(|(name, _)| FIELDS.contains(&&*name.to_ascii_lowercase()));
            words.extend(named.filter_map(|(_, v)| Value::as_str(v).map(String::from)));
        }
    } else if body.starts_with(b"Action=") {
        let action = body.split(|b| *b == b'&').next().unwrap_or_default();
        words.push(String::from_utf8_lossy(action).into_owned());
    }
    let mut words = Vec::from_iter(words.iter().take(MAX_WORDS).map(|w| format!("{w:.40}")));
    words.extend((!body.is_empty()).then(|| format!("({} bytes)", body.len())));
    words.join(" ")
}

/// A push begins with the old id, the new id and the name of its first ref, and then a zero byte.
fn find_pushed_ref(body: &[u8]) -> Option<String> {
    let line = str::from_utf8(body.split(|b| *b == 0).next()?).ok()?;
    let name = line.rsplit(' ').next()?;
    name.starts_with("refs/").then(|| name.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_names_the_operation_and_no_secret() {
        let call =
            r#"{"method":"tools/call","params":{"name":"file","arguments":{"title":"Bug"}}}"#;
        for (target, body, expected) in [
            ("/mcp", call, "tools/call file Bug (76 bytes)"),
            ("/a?user=b&password=c&token=d", "", "password user=b"),
            ("/login", r#"{"password":"c"}"#, "(16 bytes)"),
            (
                "/git-receive-pack",
                "0 1 refs/heads/a\0b",
                "refs/heads/a (18 bytes)",
            ),
        ] {
            let head = http::Request::post(target).body(()).unwrap().into_parts().0;
            assert_eq!(summarize_write(&head, body.as_bytes()), expected);
        }
    }
}
