//! Lets a [`ParentOnly`], a descriptor that is closed in forked children, wrap one of tokio's own sockets.
//!
//! Listeners such as the one for HTTP run on the program's runtime, and use tokio's sockets there. This module opens
//! those sockets safely, and forwards tokio's I/O traits to them.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::{ParentOnly, without_forks};

impl<T: AsRawFd> ParentOnly<T> {
    /// Like [`Self::open`], but for a future that opens the descriptor in its last poll, as an accept does. Forks are
    /// held back only during each poll, not while the future waits.
    ///
    /// # Errors
    /// Returns the error of `open`.
    pub async fn open_async(open: impl Future<Output = io::Result<T>>) -> io::Result<Self> {
        let mut open = pin!(open);
        let polling = std::future::poll_fn(|context| {
            // Any poll may be the one that opens the descriptor, which must be registered before the next fork.
            without_forks(|| open.as_mut().poll(context).map_ok(Self::adopt))
        });
        polling.await
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ParentOnly<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut **self.get_mut()).poll_read(context, buffer)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ParentOnly<T> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut **self.get_mut()).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut **self.get_mut()).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        T::is_write_vectored(self)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut **self.get_mut()).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut **self.get_mut()).poll_shutdown(context)
    }
}
