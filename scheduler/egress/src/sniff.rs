//! Tells the protocol of a connection from the client's first bytes.

use memchr::memmem;
use rustls::server::Acceptor;

use crate::target::normalize_name;

const TLS_HANDSHAKE: u8 = 0x16;
const MAX_METHOD_BYTES: usize = 24;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Tls {
        name: Option<String>,
        /// The client offers HTTP/1, or names no protocol.
        may_be_http: bool,
    },
    Http,
    Other,
}

/// Returns `None` if only more bytes can tell.
pub(crate) fn recognize(bytes: &[u8]) -> Option<Protocol> {
    if *bytes.first()? == TLS_HANDSHAKE {
        return read_hello(bytes);
    }
    let text = bytes.trim_ascii_start();
    let method = text.iter().take_while(|b| b.is_ascii_alphabetic()).count();
    let line = text.split(|b| *b == b'\n').next()?;
    match &text[method..] {
        // The client speaks to a proxy of its own, through which anything may pass.
        _ if text.starts_with(b"CONNECT ") => Some(Protocol::Other),
        _ if memmem::find(line, b" HTTP/1.").is_some() => Some(Protocol::Http),
        [b' ', b'/', ..] if line.len() == text.len() => Some(Protocol::Http),
        [] | [b' '] if method <= MAX_METHOD_BYTES => None,
        _ => Some(Protocol::Other),
    }
}

fn read_hello(mut bytes: &[u8]) -> Option<Protocol> {
    let mut acceptor = Acceptor::default();
    while !bytes.is_empty() {
        let (Ok(1..), Ok(accepted)) = (acceptor.read_tls(&mut bytes), acceptor.accept()) else {
            return Some(Protocol::Other);
        };
        if let Some(accepted) = accepted {
            let hello = accepted.client_hello();
            return Some(Protocol::Tls {
                name: hello.server_name().and_then(normalize_name),
                may_be_http: hello
                    .alpn()
                    .is_none_or(|mut all| all.any(|p| p.starts_with(b"http/1."))),
            });
        }
    }
    None
}
