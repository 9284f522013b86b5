//! Reads a bitmap of written blocks, which QEMU hands out only as the block status of an NBD export.

use bytes::{Buf, BufMut};
use std::io::{self, Read, Write};
use std::ops::Range;

const OPTION_GO: u32 = 7;
const OPTION_STRUCTURED_REPLY: u32 = 8;
const OPTION_SET_META_CONTEXT: u32 = 10;
const REPLY_ACK: u32 = 1;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const COMMAND_DISCONNECT: u32 = 2;
const COMMAND_BLOCK_STATUS: u32 = 7;
/// The magic of a structured reply, the flag of its last part, and the type of a block status.
const STATUS_REPLY: u64 = 0x668e_33ef_0001_0005;
const MAX_REPLY_BYTES: u32 = 2 << 20;
const BLOCK: u64 = 4096;

fn invalid() -> io::Error {
    io::Error::other("QEMU sent an invalid list of written blocks")
}

pub(super) fn read_bitmap(
    mut stream: impl Read + Write,
    export: &str,
    bitmap: &str,
    disk_bytes: u64,
) -> io::Result<Vec<Range<u64>>> {
    open_export(&mut stream, export, bitmap)?;
    let (mut ranges, mut at) = (Vec::new(), 0);
    while at < disk_bytes {
        send_request(
            &mut stream,
            COMMAND_BLOCK_STATUS,
            at,
            (disk_bytes - at).min(0xffff_0000),
        )?;
        let (head, body) = read_reply(&mut stream)?;
        if (&head[..]).get_u64() != STATUS_REPLY || body.len() < 12 {
            return Err(invalid());
        }
        for extent in body[4..].as_chunks::<8>().0 {
            let mut extent = &extent[..];
            let end = disk_bytes.min(at + u64::from(extent.get_u32()));
            if end == at || !end.is_multiple_of(BLOCK) {
                return Err(invalid());
            }
            ranges.extend((extent.get_u32() != 0).then_some(at..end));
            at = end;
        }
    }
    send_request(&mut stream, COMMAND_DISCONNECT, 0, 0)?;
    Ok(ranges)
}

fn open_export(stream: &mut (impl Read + Write), export: &str, bitmap: &str) -> io::Result<()> {
    let sized = |bytes: &[u8]| [&(bytes.len() as u32).to_be_bytes(), bytes].concat();
    let (export, context) = (
        sized(export.as_bytes()),
        format!("qemu:dirty-bitmap:{bitmap}"),
    );
    // The greeting, and our flags: the fixed new style, without padding.
    stream.read_exact(&mut [0; 18])?;
    stream.write_all(&3u32.to_be_bytes())?;
    for (option, data) in [
        (OPTION_STRUCTURED_REPLY, Vec::new()),
        (
            OPTION_SET_META_CONTEXT,
            [&export[..], &[0, 0, 0, 1], &sized(context.as_bytes())].concat(),
        ),
        (OPTION_GO, [&export[..], &[0, 0]].concat()),
    ] {
        stream.write_all(&[&b"IHAVEOPT"[..], &option.to_be_bytes(), &sized(&data)].concat())?;
        // A few descriptions precede the acknowledgement. An error has the highest bit.
        for count in 0.. {
            match (&read_reply(stream)?.0[12..]).get_u32() {
                REPLY_ACK => break,
                kind if kind >> 31 == 1 || count > 8 => return Err(invalid()),
                _ => {}
            }
        }
    }
    Ok(())
}

fn send_request(stream: &mut impl Write, command: u32, at: u64, len: u64) -> io::Result<()> {
    let mut request = Vec::new();
    request.put_u32(REQUEST_MAGIC);
    request.put_u32(command);
    request.put_u64(0);
    request.put_u64(at);
    request.put_u32(len as u32);
    stream.write_all(&request)
}

/// The heads of both kinds of replies have one size, and end with the length of the rest.
fn read_reply(stream: &mut impl Read) -> io::Result<([u8; 20], Vec<u8>)> {
    let mut head = [0; 20];
    stream.read_exact(&mut head)?;
    let len = Some((&head[16..]).get_u32()).filter(|len| *len <= MAX_REPLY_BYTES);
    let mut body = vec![0; len.ok_or_else(invalid)? as usize];
    stream.read_exact(&mut body)?;
    Ok((head, body))
}
