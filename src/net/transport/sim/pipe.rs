//! The two halves of a simulated stream, which implement tokio's `AsyncRead` and `AsyncWrite`.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{EndHandle, ShuffledTimer};

pub(super) struct SimReader {
    handle: EndHandle,
    stream: u64,
    timer: ShuffledTimer,
}

pub(super) struct SimWriter {
    handle: EndHandle,
    stream: u64,
    timer: ShuffledTimer,
}

impl SimReader {
    pub(super) fn new(handle: EndHandle, stream: u64) -> SimReader {
        SimReader { handle, stream, timer: ShuffledTimer::default() }
    }
}

impl SimWriter {
    pub(super) fn new(handle: EndHandle, stream: u64) -> SimWriter {
        SimWriter { handle, stream, timer: ShuffledTimer::default() }
    }
}

impl AsyncRead for SimReader {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        space: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let SimReader { handle, stream, timer } = self.get_mut();
        let read = timer.poll_until(&handle.net, cx, |cx| {
            let mut world = handle.net.0.lock();
            let is_unblocked = world.is_unblocked_to(handle);
            world.link(handle).poll_read(handle.end, *stream, space.remaining(), is_unblocked, cx)
        });
        read.map(|read| read.map(|bytes| space.put_slice(&bytes)))
    }
}

impl AsyncWrite for SimWriter {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let SimWriter { handle, stream, timer } = self.get_mut();
        timer.poll_until(&handle.net, cx, |cx| handle.net.0.lock().poll_write(handle, *stream, bytes, cx))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut world = self.handle.net.0.lock();
        let arrives = world.arrival(&self.handle, 0);
        world.link(&self.handle).finish(self.handle.end, self.stream, arrives);
        Poll::Ready(Ok(()))
    }
}

impl Drop for SimReader {
    fn drop(&mut self) {
        self.handle.net.0.lock().link(&self.handle).drop_reader(self.handle.end, self.stream);
    }
}

impl Drop for SimWriter {
    fn drop(&mut self) {
        let mut world = self.handle.net.0.lock();
        let arrives = world.arrival(&self.handle, 0);
        world.link(&self.handle).drop_writer(self.handle.end, self.stream, arrives);
    }
}
