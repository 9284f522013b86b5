//! Parses and writes the heads of HTTP/1 messages, and keeps their spelling.
//!
//! A request is written anew from its parsed parts, with one framing, so that no server can find
//! another request in it. A response passes as it came: its reader is the sandbox.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http::{Uri, Version, request, response};

/// The way in which the end of a body is found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Framing {
    Length(u64),
    Chunked,
    UntilClose,
}

/// The lines of a head in their order and case, as an extension of its message.
#[derive(Clone, Default)]
pub(crate) struct Spelling {
    /// It is empty for a response of HTTP/0.9, which has no head.
    start: Vec<u8>,
    lines: Vec<Line>,
}

#[derive(Clone)]
struct Line {
    text: Vec<u8>,
    /// A response may have lines that are no headers.
    field: Option<(HeaderName, HeaderValue)>,
}

impl Spelling {
    pub(crate) fn list_texts(&mut self) -> impl Iterator<Item = &mut Vec<u8>> {
        let lines = self.lines.iter_mut().map(|line| &mut line.text);
        lines.chain([&mut self.start])
    }

    fn collect_headers(&self) -> HeaderMap {
        let fields = self.lines.iter().filter_map(|line| line.field.clone());
        fields.collect()
    }
}

/// Marks a request that has lost its `Content-Length`, because it is chunked too.
#[derive(Clone)]
pub(crate) struct DroppedLength;

/// Joins each folded line to the line before it.
fn unfold(lines: &[Bytes], joint: &[u8], trim: fn(&[u8]) -> &[u8]) -> Vec<Vec<u8>> {
    let mut joined: Vec<Vec<u8>> = Vec::new();
    for line in lines {
        match (line.first(), joined.last_mut()) {
            (Some(b' ' | b'\t'), Some(last)) => last.extend([joint, trim(line)].concat()),
            _ => joined.push(line.to_vec()),
        }
    }
    joined
}

fn trim_blanks(mut text: &[u8]) -> &[u8] {
    while let [b' ' | b'\t', rest @ ..] | [rest @ .., b' ' | b'\t'] = text {
        text = rest;
    }
    text
}

/// The parsed value has a `?` for each control character.
fn parse_field(line: &[u8]) -> Option<(HeaderName, HeaderValue)> {
    let (name, value) = line.split_at(memchr::memchr(b':', line)?);
    let name = HeaderName::from_bytes(name.trim_ascii_end()).ok()?;
    let clean = |byte: &u8| match byte {
        b'\r' | b'\n' => b' ',
        0..=8 | 11..=31 | 127 => b'?',
        other => *other,
    };
    let value = Vec::from_iter(value[1..].iter().map(clean));
    Some((name, HeaderValue::from_bytes(trim_blanks(&value)).ok()?))
}

pub(crate) fn parse_trailers(lines: &[Bytes]) -> HeaderMap {
    lines.iter().filter_map(|line| parse_field(line)).collect()
}

/// The error says what the request has that the proxy does not pass.
pub(crate) fn parse_request(lines: &[Bytes]) -> Result<(request::Parts, Framing), &'static str> {
    let (start, lines) = lines.split_first().ok_or("no first line")?;
    let words = Vec::from_iter(start.split(|b| *b == b' ').filter(|word| !word.is_empty()));
    let [method, target, version] = words[..] else {
        return Err("a space in its target, or no version");
    };
    let mut head = Request::new(()).into_parts().0;
    head.method = Method::from_bytes(method).map_err(|_| "an invalid method")?;
    head.uri = parse_target(target)?;
    head.version = match version {
        b"HTTP/1.1" => Version::HTTP_11,
        b"HTTP/1.0" => Version::HTTP_10,
        _ => return Err("another version than HTTP/1.0 or HTTP/1.1"),
    };
    let lines = unfold(lines, b" ", trim_blanks);
    let spelling = Spelling {
        start: words.join(&b' '),
        lines: Result::from_iter(lines.into_iter().map(parse_request_line))?,
    };
    head.headers = spelling.collect_headers();
    head.extensions.insert(spelling);
    let framing = frame_request(&head)?;
    let length = head.headers.get(CONTENT_LENGTH).cloned();
    match (framing, length) {
        (Framing::Chunked, Some(_)) => {
            head.headers.remove(CONTENT_LENGTH);
            head.extensions.insert(DroppedLength);
        }
        (Framing::Length(length), Some(_)) => {
            head.headers.insert(CONTENT_LENGTH, length.into());
        }
        _ => {}
    }
    Ok((head, framing))
}

fn parse_request_line(mut text: Vec<u8>) -> Result<Line, &'static str> {
    if text.iter().any(|byte| matches!(byte, b'\r' | 0)) {
        return Err("a carriage return or a NUL within a header");
    }
    let (name, value) = parse_field(&text).ok_or("a line that is no header")?;
    let name_end = name.as_str().len();
    if text[name_end] != b':' {
        if [HOST, CONTENT_LENGTH, TRANSFER_ENCODING].contains(&name) {
            return Err("a space before the colon of Host, Content-Length or Transfer-Encoding");
        }
        let colon = memchr::memchr(b':', &text).unwrap_or(name_end);
        text.drain(name_end..colon);
    }
    Ok(Line {
        text,
        field: Some((name, value)),
    })
}

/// Escapes the bytes that [`Uri`] refuses or drops. Only rules and the ledger see this form.
fn parse_target(target: &[u8]) -> Result<Uri, &'static str> {
    if target.iter().any(u8::is_ascii_control) {
        return Err("a control character in its target");
    }
    let (mut text, is_utf8) = (Vec::new(), str::from_utf8(target).is_ok());
    let mut is_query = false;
    for &byte in target {
        is_query |= byte == b'?';
        let is_refused = b"<>#".contains(&byte) || byte == if is_query { b'"' } else { b'`' };
        if is_refused || !is_utf8 && !byte.is_ascii() {
            text.extend(format!("%{byte:02X}").bytes());
        } else {
            text.push(byte);
        }
    }
    let uri = Uri::try_from(text).map_err(|_| "a target that is no URL, or is over 64 KiB")?;
    // Servers differ in the host that they read from such a text.
    if (uri.authority()).is_some_and(|authority| authority.as_str().contains(['@', '%'])) {
        return Err("more than a host and a port in the authority of its target");
    }
    Ok(uri)
}

/// Lists the items of a header, in lower case.
pub(crate) fn list_tokens(headers: &HeaderMap, name: HeaderName) -> Vec<String> {
    let values = headers.get_all(name).into_iter();
    let items = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let lower = |item| String::from_utf8_lossy(trim_blanks(item)).to_ascii_lowercase();
    items.map(lower).collect()
}

fn parse_length(text: &str) -> Option<u64> {
    let length: i64 = text.parse().ok()?;
    (text.bytes().all(|byte| byte.is_ascii_digit())).then_some(length as u64)
}

/// Refuses each framing that two servers could read in two ways.
pub(crate) fn frame_request(head: &request::Parts) -> Result<Framing, &'static str> {
    let codings = list_tokens(&head.headers, TRANSFER_ENCODING);
    if let Some((last, others)) = codings.split_last() {
        let is_known = |coding: &String| ["gzip", "deflate", "compress"].contains(&&**coding);
        let is_one_line = head.headers.get_all(TRANSFER_ENCODING).iter().count() == 1;
        let is_chunked = last == "chunked" && others.iter().all(is_known) && is_one_line;
        return (is_chunked && head.version == Version::HTTP_11)
            .then_some(Framing::Chunked)
            .ok_or("another Transfer-Encoding than the one chunked of HTTP/1.1");
    }
    let lengths = list_tokens(&head.headers, CONTENT_LENGTH);
    let mut lengths = Vec::from_iter(lengths.iter().map(|text| parse_length(text)));
    lengths.dedup();
    match lengths[..] {
        [] => Ok(Framing::Length(0)),
        [Some(length)] => Ok(Framing::Length(length)),
        _ => Err("a Content-Length that is not one number"),
    }
}

/// Returns whether the first five bytes of a response begin a head.
pub(crate) fn begins_head(start: &[u8]) -> bool {
    let is_start =
        |word: &[u8]| (start.get(..word.len())).is_some_and(|s| s.eq_ignore_ascii_case(word));
    is_start(b"HTTP/") || is_start(b"ICY ")
}

/// No lines stand for a response of HTTP/0.9. Returns `None` if the first line has no status.
pub(crate) fn parse_response(lines: &[Bytes]) -> Option<response::Parts> {
    let (mut head, mut spelling) = (Response::new(()).into_parts().0, Spelling::default());
    if let Some((start, lines)) = lines.split_first() {
        let mut words = (start.split(u8::is_ascii_whitespace)).filter(|word| !word.is_empty());
        if !words.next()?.eq_ignore_ascii_case(b"HTTP/1.1") {
            head.version = Version::HTTP_10;
        }
        head.status = StatusCode::from_bytes(words.next()?.get(..3)?).ok()?;
        let parse = |text: Vec<u8>| Line {
            field: parse_field(&text),
            text,
        };
        let lines = unfold(lines, b"\r\n", |line| line);
        spelling.start = start.to_vec();
        spelling.lines = lines.into_iter().map(parse).collect();
    }
    head.headers = spelling.collect_headers();
    head.extensions.insert(spelling);
    Some(head)
}

pub(crate) fn frame_response(method: &Method, head: &response::Parts) -> Framing {
    if method == Method::HEAD || matches!(head.status.as_u16(), 100..200 | 204 | 304) {
        return Framing::Length(0);
    }
    let mut codings = list_tokens(&head.headers, TRANSFER_ENCODING);
    codings.retain(|coding| !["identity", ""].contains(&&**coding));
    let lengths = list_tokens(&head.headers, CONTENT_LENGTH);
    let length = lengths.first().and_then(|text| parse_length(text));
    match (codings.last(), length) {
        (Some(last), _) if last == "chunked" => Framing::Chunked,
        (None, Some(length)) => Framing::Length(length),
        _ => Framing::UntilClose,
    }
}

/// Returns whether a message lets its connection carry another.
pub(crate) fn keeps_alive(version: Version, headers: &HeaderMap) -> bool {
    let options = list_tokens(headers, CONNECTION);
    let has = |option: &str| options.iter().any(|known| known == option);
    !has("close") && (version == Version::HTTP_11 || has("keep-alive"))
}

pub(crate) fn encode_request(head: &request::Parts) -> Vec<u8> {
    let plain = Spelling {
        start: format!("{} {} {:?}", head.method, head.uri, head.version).into(),
        lines: Vec::new(),
    };
    encode_head(head.extensions.get().unwrap_or(&plain), &head.headers)
}

pub(crate) fn encode_response(head: &response::Parts) -> Vec<u8> {
    let reason = head.status.canonical_reason().unwrap_or_default();
    let plain = Spelling {
        start: format!("HTTP/1.1 {} {reason}", head.status.as_str()).into(),
        lines: Vec::new(),
    };
    encode_head(head.extensions.get().unwrap_or(&plain), &head.headers)
}

pub(crate) fn encode_last_chunk(trailers: &HeaderMap) -> Vec<u8> {
    let spelling = Spelling {
        start: b"0".into(),
        lines: Vec::new(),
    };
    encode_head(&spelling, trailers)
}

/// Writes `headers`. Each keeps the place of its line, and the line's text if it has not changed.
fn encode_head(spelling: &Spelling, headers: &HeaderMap) -> Vec<u8> {
    if spelling.start.is_empty() {
        return Vec::new();
    }
    let list_values = |name| (name, VecDeque::from_iter(headers.get_all(name)));
    let mut left: HashMap<_, _> = headers.keys().map(list_values).collect();
    let mut text = Vec::new();
    let mut add_line = |parts: &[&[u8]]| {
        parts.iter().for_each(|part| text.extend_from_slice(part));
        text.extend_from_slice(b"\r\n");
    };
    add_line(&[&spelling.start]);
    for line in &spelling.lines {
        let Some((name, old)) = &line.field else {
            add_line(&[&line.text]);
            continue;
        };
        match left.get_mut(name).and_then(VecDeque::pop_front) {
            Some(new) if new == old => add_line(&[&line.text]),
            Some(new) => add_line(&[&line.text[..name.as_str().len()], b": ", new.as_bytes()]),
            None => {}
        }
    }
    for name in headers.keys() {
        for value in &left[name] {
            add_line(&[name.as_ref(), b": ", value.as_bytes()]);
        }
    }
    add_line(&[]);
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass_request(text: &str) -> Result<String, &'static str> {
        let lines = Vec::from_iter(text.split('\n').map(|line| Bytes::from(line.to_owned())));
        let encoded = encode_request(&parse_request(&lines)?.0);
        let encoded = String::from_utf8(encoded).unwrap();
        Ok(encoded.trim_end().replace("\r\n", "\n"))
    }

    #[test]
    fn request_leaves_with_one_framing() {
        for (headers, passed) in [
            ("b: 1\nA:2\nB: 3", "b: 1\nA:2\nB: 3"),
            ("A: 1\n Content-Length: 5", "A: 1 Content-Length: 5"),
            ("A : 1", "A: 1"),
            (
                "Content-Length: 05, 5\nContent-Length: 5",
                "Content-Length: 5",
            ),
            (
                "Content-Length: 5\nTransfer-Encoding: chunked",
                "Transfer-Encoding: chunked",
            ),
        ] {
            let start = "POST /a`b?c=\"<d>\" HTTP/1.1";
            let expected = format!("{start}\n{passed}");
            assert_eq!(pass_request(&format!("{start}\n{headers}")), Ok(expected));
        }
    }

    #[test]
    fn request_with_two_readings_is_refused() {
        for headers in [
            "Content-Length: 5\nContent-Length: 6",
            "Content-Length: +5",
            "Content-Length: 5\x0b",
            "Content-Length:",
            "Content-Length: 18446744073709551615",
            "Content-Length : 5",
            " Content-Length: 5",
            "Transfer-Encoding: chunked, identity",
            "Transfer-Encoding: chunked, chunked",
            "Transfer-Encoding: gzip\nTransfer-Encoding: chunked",
            "Transfer-Encoding: \x0cchunked",
            "Transfer-Encoding\t: chunked",
            "A: 1\rHost: b.test",
            "no header",
        ] {
            let passed = pass_request(&format!("POST / HTTP/1.1\n{headers}"));
            assert!(passed.is_err(), "{headers:?}");
        }
        for start in [
            "GET /a b HTTP/1.1",
            "GET /a\tb HTTP/1.1",
            "GET http://a.test#@b.test/ HTTP/1.1",
            "GET http://a.test\\.b.test/ HTTP/1.1",
            "POST / HTTP/1.0\nTransfer-Encoding: chunked",
        ] {
            assert!(pass_request(start).is_err(), "{start:?}");
        }
    }
}
