//! A connection that queues commands and reads whole frames.

use std::ops::Range;
use std::task::{Context, Poll, ready};

use super::LinkLost;
use crate::connect::ConnectedLink;
use crate::transport::write_buffer::WriteBuffer;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::reply::ReplyScanner;

/// Size limit of a buffered frame.
const FRAME_MAX_BYTES: usize = 64 << 20;
const READ_BUFFER_BYTES: usize = 16 << 10;

pub(super) struct Frame {
    pub type_byte: u8,
    /// `None` if the frame was too long to buffer.
    pub bytes: Option<Vec<u8>>,
}

pub(super) struct FramedConnection {
    pub link: ConnectedLink,
    out: WriteBuffer,
    read_buffer: Box<[u8]>,
    /// The part of the read buffer that holds received bytes that are not parsed yet.
    unscanned_range: Range<usize>,
    scanner: ReplyScanner,
    /// The bytes received so far of the current frame; empty if the frame exceeds the size limit.
    partial_frame: Vec<u8>,
    is_frame_too_long: bool,
}

impl FramedConnection {
    pub fn new(link: ConnectedLink) -> Self {
        let read_buffer = vec![0; READ_BUFFER_BYTES].into_boxed_slice();
        let (out, unscanned_range, scanner, partial_frame, is_frame_too_long) = Default::default();
        FramedConnection { link, out, read_buffer, unscanned_range, scanner, partial_frame, is_frame_too_long }
    }

    pub fn queue(&mut self, command: &[&[u8]]) {
        encode_command(command, &mut self.out.bytes);
    }

    /// Writes what the socket accepts.
    pub fn flush(&mut self, cx: &mut Context<'_>) -> Result<(), LinkLost> {
        self.out.poll_flush(&self.link.writer, cx).map_err(LinkLost::Write)
    }

    /// Reads more bytes. No frame may be buffered.
    pub fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LinkLost>> {
        let count = ready!(self.link.reader.poll_read(cx, &mut self.read_buffer)).map_err(LinkLost::Read)?;
        self.unscanned_range = 0..count;
        Poll::Ready(if count == 0 { Err(LinkLost::Closed) } else { Ok(()) })
    }

    pub fn next_buffered_frame(&mut self) -> Result<Option<Frame>, LinkLost> {
        while !self.unscanned_range.is_empty() {
            let bytes = &self.read_buffer[self.unscanned_range.clone()];
            let (used, head) = self.scanner.next(bytes).map_err(LinkLost::InvalidData)?;
            self.is_frame_too_long |= self.partial_frame.len() + used > FRAME_MAX_BYTES;
            if self.is_frame_too_long {
                self.partial_frame = Vec::new();
            } else {
                self.partial_frame.extend_from_slice(&bytes[..used]);
            }
            self.unscanned_range.start += used;
            if let Some(head) = head {
                let bytes = std::mem::take(&mut self.partial_frame);
                let is_too_long = std::mem::take(&mut self.is_frame_too_long);
                return Ok(Some(Frame { type_byte: head.type_byte, bytes: (!is_too_long).then_some(bytes) }));
            }
        }
        Ok(None)
    }
}
