//! The destination of a backup.

use std::io;

use super::cluster::BoxFuture;
use crate::storage::backup::format::Writer;

/// Receives the bytes of a backup. It waits for a slow writer, which bounds the memory.
pub(crate) trait Sink: Send {
    fn write_chunk(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>>;
}

/// Encodes a backup.
pub(super) struct Output<'a> {
    pub(super) writer: Writer<Vec<u8>>,
    pub(super) sink: &'a mut dyn Sink,
}

impl Output<'_> {
    /// Passes on what was encoded.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        if self.writer.output.is_empty() {
            return Ok(());
        }
        self.sink.write_chunk(core::mem::take(&mut self.writer.output)).await
    }
}
