//! The format of CRIU's image files: two magic numbers, then protobuf messages with their lengths.
//!
//! Messages are kept as lists of fields, not as generated types. An edit so preserves the fields
//! that only a newer CRIU knows. `images` reads and replaces such files.

use std::io;

/// The first magic number of most images.
pub(crate) const COMMON_MAGIC: u32 = 0x5456_4319;

/// An image file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Image {
    pub(crate) magic: [u32; 2],
    pub(crate) entries: Vec<Message>,
}

/// A protobuf message: its fields with their tags, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Message(Vec<(u32, Value)>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Value {
    Varint(u64),
    Fixed64([u8; 8]),
    Bytes(Vec<u8>),
    Fixed32([u8; 4]),
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "a process image is malformed")
}

fn take_bytes<'a>(rest: &mut &'a [u8], len: u64) -> io::Result<&'a [u8]> {
    let len = usize::try_from(len).map_err(|_| malformed())?;
    rest.split_off(..len).ok_or_else(malformed)
}

fn take_array<const N: usize>(rest: &mut &[u8]) -> io::Result<[u8; N]> {
    let (array, tail) = rest.split_first_chunk().ok_or_else(malformed)?;
    *rest = tail;
    Ok(*array)
}

fn take_varint(rest: &mut &[u8]) -> io::Result<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let [byte] = take_array(rest)?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(malformed())
}

fn push_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

impl Image {
    /// Decodes at most `max_entries` messages. Some images have raw data after their first one.
    pub(crate) fn decode(mut bytes: &[u8], max_entries: usize) -> io::Result<Self> {
        let magic = [take_array(&mut bytes)?, take_array(&mut bytes)?].map(u32::from_le_bytes);
        let mut entries = Vec::new();
        while !bytes.is_empty() && entries.len() < max_entries {
            let len = u32::from_le_bytes(take_array(&mut bytes)?);
            entries.push(Message::decode(take_bytes(&mut bytes, len.into())?)?);
        }
        Ok(Self { magic, entries })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = self.magic.map(u32::to_le_bytes).concat();
        for entry in &self.entries {
            let bytes = entry.encode();
            out.extend((bytes.len() as u32).to_le_bytes());
            out.extend(bytes);
        }
        out
    }
}

impl Message {
    fn decode(mut bytes: &[u8]) -> io::Result<Self> {
        let mut fields = Vec::new();
        while !bytes.is_empty() {
            let key = take_varint(&mut bytes)?;
            let value = match key & 7 {
                0 => Value::Varint(take_varint(&mut bytes)?),
                1 => Value::Fixed64(take_array(&mut bytes)?),
                2 => {
                    let len = take_varint(&mut bytes)?;
                    Value::Bytes(take_bytes(&mut bytes, len)?.to_vec())
                }
                5 => Value::Fixed32(take_array(&mut bytes)?),
                _ => return Err(malformed()),
            };
            fields.push((u32::try_from(key >> 3).map_err(|_| malformed())?, value));
        }
        Ok(Self(fields))
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (tag, value) in &self.0 {
            let key = u64::from(*tag) << 3;
            match value {
                Value::Varint(number) => {
                    push_varint(&mut out, key);
                    push_varint(&mut out, *number);
                }
                Value::Fixed64(bytes) => {
                    push_varint(&mut out, key | 1);
                    out.extend(bytes);
                }
                Value::Bytes(bytes) => {
                    push_varint(&mut out, key | 2);
                    push_varint(&mut out, bytes.len() as u64);
                    out.extend(bytes);
                }
                Value::Fixed32(bytes) => {
                    push_varint(&mut out, key | 5);
                    out.extend(bytes);
                }
            }
        }
        out
    }

    /// Returns the values of a repeated number.
    pub(crate) fn numbers(&self, tag: u32) -> impl Iterator<Item = u64> {
        self.0.iter().filter_map(move |field| match field {
            (own, Value::Varint(number)) if *own == tag => Some(*number),
            _ => None,
        })
    }

    /// Returns a number; 0 if it is absent.
    pub(crate) fn number(&self, tag: u32) -> u64 {
        self.numbers(tag).next().unwrap_or_default()
    }

    /// Returns a text or bytes; nothing if they are absent.
    pub(crate) fn bytes(&self, tag: u32) -> &[u8] {
        let found = self.0.iter().find_map(|field| match field {
            (own, Value::Bytes(bytes)) if *own == tag => Some(bytes.as_slice()),
            _ => None,
        });
        found.unwrap_or_default()
    }

    /// Returns an inner message; an empty one if it is absent.
    pub(crate) fn message(&self, tag: u32) -> io::Result<Self> {
        Self::decode(self.bytes(tag))
    }

    /// Returns the inner messages of a repeated field.
    pub(crate) fn messages(&self, tag: u32) -> io::Result<Vec<Self>> {
        let all = self.0.iter().filter_map(|field| match field {
            (own, Value::Bytes(bytes)) if *own == tag => Some(Self::decode(bytes)),
            _ => None,
        });
        all.collect()
    }

    pub(crate) fn remove(&mut self, tag: u32) {
        self.0.retain(|(own, _)| *own != tag);
    }

    pub(crate) fn set_number(&mut self, tag: u32, number: u64) {
        self.set_numbers(tag, &[number]);
    }

    pub(crate) fn set_numbers(&mut self, tag: u32, numbers: &[u64]) {
        self.remove(tag);
        self.0
            .extend(numbers.iter().map(|n| (tag, Value::Varint(*n))));
    }

    pub(crate) fn set_bytes(&mut self, tag: u32, bytes: &[u8]) {
        self.remove(tag);
        self.0.push((tag, Value::Bytes(bytes.to_vec())));
    }

    /// Changes each inner message of this tag.
    pub(crate) fn edit(
        &mut self,
        tag: u32,
        mut change: impl FnMut(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        for field in &mut self.0 {
            if let (own, Value::Bytes(bytes)) = field
                && *own == tag
            {
                let mut inner = Self::decode(bytes)?;
                change(&mut inner)?;
                *bytes = inner.encode();
            }
        }
        Ok(())
    }

    pub(crate) fn from_numbers(fields: &[(u32, u64)]) -> Self {
        let fields = fields.iter().map(|(tag, n)| (*tag, Value::Varint(*n)));
        Self(fields.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One message: the number 300, an inner message with the text `ab`, and two fixed numbers.
    const IMAGE: [u8; 35] = [
        1, 0, 0, 0, 2, 0, 0, 0, 23, 0, 0, 0, 0x08, 0xac, 0x02, 0x12, 4, 0x0a, 2, b'a', b'b', 0x19,
        1, 2, 3, 4, 5, 6, 7, 8, 0x25, 1, 2, 3, 4,
    ];

    #[test]
    fn edit_of_an_inner_message_keeps_all_other_fields() {
        let mut image = Image::decode(&IMAGE, usize::MAX).expect("decoded");
        assert_eq!(image.encode(), IMAGE);
        assert_eq!(image.entries[0].number(1), 300);
        let edited = image.entries[0].edit(2, |inner| {
            inner.set_bytes(1, b"cd");
            Ok(())
        });
        edited.expect("edited");
        let mut expected = IMAGE;
        expected[19..21].copy_from_slice(b"cd");
        assert_eq!(image.encode(), expected);
    }

    #[test]
    fn truncated_image_or_huge_length_is_refused() {
        for len in (0..IMAGE.len()).filter(|len| *len != 8) {
            assert!(Image::decode(&IMAGE[..len], usize::MAX).is_err(), "{len}");
        }
        assert!(Message::decode(&[0x0a, 0xff, 0xff, 0xff, 0xff, 0x7f]).is_err());
    }
}
