//! An in-memory duplex connection without any delay. It connects a session to the cluster router, and replaces sockets in simulations.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use parking_lot::{Mutex, MutexGuard};

/// Bytes that one direction buffers before its writer has to wait.
const PIPE_CAPACITY_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
struct PipeState {
    bytes: VecDeque<u8>,
    is_closed: bool,
    read_waker: Option<Waker>,
    write_waker: Option<Waker>,
    close_waker: Option<Waker>,
}

/// One direction of a pipe, shared by its reader and writer.
#[derive(Debug, Clone, Default)]
pub struct PipeChannel(Arc<Mutex<PipeState>>);

#[derive(Debug, Clone)]
pub struct PipeEnd {
    pub incoming: PipeChannel,
    pub outgoing: PipeChannel,
}

pub fn pipe() -> (PipeEnd, PipeEnd) {
    let near = PipeEnd { incoming: PipeChannel::default(), outgoing: PipeChannel::default() };
    (near.clone(), PipeEnd { incoming: near.outgoing, outgoing: near.incoming })
}

impl PipeChannel {
    /// Ready with the locked state once the channel has data or is closed.
    fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<MutexGuard<'_, PipeState>> {
        let mut state = self.0.lock();
        if state.bytes.is_empty() && !state.is_closed {
            state.read_waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(state)
    }

    pub fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        let mut state = ready!(self.poll_readable(cx));
        let n = buffer.len().min(state.bytes.len());
        state.bytes.read_exact(&mut buffer[..n])?;
        wake(&mut state.write_waker);
        Poll::Ready(Ok(n))
    }

    /// Writes as many bytes as fit; `WouldBlock` if none do.
    pub fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        let mut state = self.0.lock();
        if state.is_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        let n = bytes.len().min(PIPE_CAPACITY_BYTES.saturating_sub(state.bytes.len()));
        if n == 0 && !bytes.is_empty() {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        state.bytes.extend(&bytes[..n]);
        wake(&mut state.read_waker);
        Ok(n)
    }

    /// Ready once the channel has room or is closed.
    pub fn poll_writable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        if state.is_closed || state.bytes.len() < PIPE_CAPACITY_BYTES {
            return Poll::Ready(Ok(()));
        }
        state.write_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Rejects further writes. Buffered bytes can still be read.
    pub fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        wake(&mut state.read_waker);
        wake(&mut state.write_waker);
        wake(&mut state.close_waker);
    }

    pub fn is_closed(&self) -> bool {
        self.0.lock().is_closed
    }

    pub async fn closed(&self) {
        std::future::poll_fn(|cx| {
            let mut state = self.0.lock();
            if state.is_closed {
                return Poll::Ready(());
            }
            state.close_waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Waits for data and returns all buffered bytes; `None` at the end of the stream.
    pub async fn read_available(&self) -> Option<Vec<u8>> {
        let mut state = std::future::poll_fn(|cx| self.poll_readable(cx)).await;
        wake(&mut state.write_waker);
        (!state.bytes.is_empty()).then(|| std::mem::take(&mut state.bytes).into())
    }
}

impl PipeEnd {
    pub fn close(&self) {
        self.incoming.close();
        self.outgoing.close();
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
