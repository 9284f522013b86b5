//! The host as a sink and a source of chunks, during one request.

use std::collections::HashSet;
use std::io::{self, BufWriter, Write};
use std::net::TcpStream;

use tidepool_fs::{ChunkSink, ChunkSource, SinkError, SourceError};
use tidepool_guest::frames::{Frame, receive, send_chunk, send_message};
use tidepool_guest::messages::{MAX_WANTED, Reply};
use tidepool_proto::ChunkName;

pub(crate) struct Host<'a> {
    stream: BufWriter<&'a TcpStream>,
    sent: HashSet<ChunkName>,
}

impl<'a> Host<'a> {
    /// Drop it before the reply.
    pub(crate) fn new(stream: &'a TcpStream) -> Self {
        Self {
            stream: BufWriter::with_capacity(64 << 10, stream),
            sent: HashSet::new(),
        }
    }

    fn fetch(&mut self, names: &[ChunkName], chunks: &mut Vec<Vec<u8>>) -> io::Result<()> {
        send_message(&mut self.stream, &Reply::<()>::Wants(names.to_vec()))?;
        self.stream.flush()?;
        for wanted in names {
            match receive::<()>(*self.stream.get_ref(), usize::MAX)? {
                Frame::Chunk(name, plain) if name == *wanted => chunks.push(plain),
                _ => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
        Ok(())
    }
}

impl ChunkSink for Host<'_> {
    fn chunk(&mut self, name: ChunkName, plain: &[u8], _: &[ChunkName]) -> Result<(), SinkError> {
        if self.sent.insert(name) {
            send_chunk(&mut self.stream, name, plain).map_err(|e| SinkError::new(name, e))?;
        }
        Ok(())
    }
}

impl ChunkSource for Host<'_> {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let mut chunks = Vec::new();
        for part in names.chunks(MAX_WANTED) {
            self.fetch(part, &mut chunks)
                .map_err(|e| SourceError::Failed {
                    name: part[0],
                    reason: e.to_string(),
                    source: None,
                })?;
        }
        Ok(chunks)
    }
}
