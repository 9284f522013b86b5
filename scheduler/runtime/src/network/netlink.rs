//! Sends requests to the kernel by netlink, and splits its messages. See netlink(7).
//!
//! `links`, `host_routes` and `table_requests` know the requests. All calls block.

use rustix::io::Errno;
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The flags of a request: one that gets a response, one that creates, and one that lists.
pub(super) const ASK: u16 = libc::NLM_F_ACK as u16;
pub(super) const CREATE: u16 = ASK | libc::NLM_F_CREATE as u16;
pub(super) const LIST: u16 = ASK | libc::NLM_F_DUMP as u16;
/// The kernel's longest datagram.
pub(super) const DATAGRAM_BYTES: usize = 32 * 1024;
const HEADER_BYTES: usize = 16;
const ATTRIBUTE_HEADER_BYTES: usize = 4;
const ALIGNMENT: usize = 4;

/// A request, or a message of the kernel. Its body is a fixed part, followed by attributes.
pub(super) struct Message {
    pub(super) kind: u16,
    pub(super) flags: u16,
    pub(super) body: Vec<u8>,
}

impl Message {
    pub(super) fn new(kind: u16, flags: u16, parts: &[&[u8]]) -> Self {
        let body = parts.concat();
        Self { kind, flags, body }
    }

    fn encode(&self) -> Vec<u8> {
        let length = (HEADER_BYTES + self.body.len()) as u32;
        let flags = self.flags | libc::NLM_F_REQUEST as u16;
        let sequence_and_port = [0; 8];
        let parts: [&[u8]; 5] = [
            &length.to_ne_bytes(),
            &self.kind.to_ne_bytes(),
            &flags.to_ne_bytes(),
            &sequence_and_port,
            &self.body,
        ];
        parts.concat()
    }
}

/// A socket stays in the network namespace of the thread that opens it.
pub(super) struct Netlink(OwnedFd);

impl Netlink {
    /// Without a protocol, the socket is for links, addresses and routes.
    pub(super) fn open(protocol: Option<Protocol>) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket =
            rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
        Ok(Self(socket))
    }

    /// Returns the kernel's responses, or its first error.
    ///
    /// The kernel responds within the calls, so an empty socket means that nothing more comes.
    pub(super) fn exchange(&mut self, requests: &[Message]) -> io::Result<Vec<Message>> {
        let datagram = Vec::from_iter(requests.iter().map(Message::encode)).concat();
        rustix::net::send(&self.0, &datagram, SendFlags::empty())?;
        let mut buffer = vec![0; DATAGRAM_BYTES];
        let mut received = Vec::new();
        while let Some(messages) = self.receive(&mut buffer)? {
            received.extend(messages);
        }
        let is_end = |m: &Message| matches!(m.kind.into(), libc::NLMSG_ERROR | libc::NLMSG_DONE);
        let (ends, responses): (Vec<_>, Vec<_>) = received.into_iter().partition(is_end);
        let mut codes = ends.iter().filter_map(|end| end.body.first_chunk());
        if let Some(code) = codes.find(|code| **code != [0; 4]) {
            return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(*code)));
        }
        if ends.len() != requests.iter().filter(|r| r.flags & ASK != 0).count() {
            return Err(io::Error::other("the kernel did not respond to a request"));
        }
        Ok(responses)
    }

    /// Returns the messages of the next datagram, or nothing if there is none.
    pub(super) fn receive(&mut self, buffer: &mut [u8]) -> io::Result<Option<Vec<Message>>> {
        match rustix::net::recv(&self.0, &mut *buffer, RecvFlags::TRUNC) {
            Ok((kept, sent)) if kept < sent => Err(Errno::MSGSIZE.into()),
            Ok((kept, _)) => Ok(Some(split_messages(&buffer[..kept]))),
            Err(Errno::AGAIN) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }
}

impl AsFd for Netlink {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn split_messages(mut bytes: &[u8]) -> Vec<Message> {
    let split_first = || {
        let header: &[u8; HEADER_BYTES] = bytes.first_chunk()?;
        let length = u32::from_ne_bytes(*header.first_chunk()?) as usize;
        let message = Message {
            kind: u16::from_ne_bytes([header[4], header[5]]),
            flags: u16::from_ne_bytes([header[6], header[7]]),
            body: bytes.get(HEADER_BYTES..length)?.to_vec(),
        };
        bytes = skip_aligned(bytes, length);
        Some(message)
    };
    std::iter::from_fn(split_first).collect()
}

fn skip_aligned(bytes: &[u8], length: usize) -> &[u8] {
    let rest = bytes.get(length.next_multiple_of(ALIGNMENT)..);
    rest.unwrap_or_default()
}

pub(super) fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = ATTRIBUTE_HEADER_BYTES + value.len();
    let mut bytes = [&(length as u16).to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(length.next_multiple_of(ALIGNMENT), 0);
    bytes
}

pub(super) fn encode_text(kind: u16, text: &str) -> Vec<u8> {
    encode_attribute(kind, &[text.as_bytes(), &[0]].concat())
}

/// Encodes an attribute that consists of encoded attributes.
pub(super) fn encode_nested(kind: u16, attributes: &[&[u8]]) -> Vec<u8> {
    encode_attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}

/// Lists the values of the attributes of one kind.
pub(super) fn find_attributes(mut bytes: &[u8], kind: u16) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        loop {
            let header: &[u8; ATTRIBUTE_HEADER_BYTES] = bytes.first_chunk()?;
            let length = usize::from(u16::from_ne_bytes([header[0], header[1]]));
            let value = bytes.get(ATTRIBUTE_HEADER_BYTES..length)?;
            bytes = skip_aligned(bytes, length);
            if u16::from_ne_bytes([header[2], header[3]]) & libc::NLA_TYPE_MASK as u16 == kind {
                return Some(value);
            }
        }
    })
}

/// Turns the error by which the kernel says that an object is absent into `None`.
pub(super) fn allow_absence<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e) if matches!(e.raw_os_error(), Some(libc::ENOENT | libc::ENODEV)) => Ok(None),
        other => other.map(Some),
    }
}
