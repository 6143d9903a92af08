//! Takes the place of a host's socket, and decides when the guests get the host's responses. Requests always pass at once, so a
//! write whose response is held back has been applied, and must not be applied again by the next host.

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use raftmap::storage::os::socket::{SOCKET, receive_with_file, send_with_file};
use raftmap::wire::sharing::HELLO_BYTES_MAX;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::{JoinHandle, JoinSet};

pub(crate) struct Relay {
    runtime: Handle,
    /// Whether responses are held back. Each new value, also an equal one, lets those through that have arrived so far.
    is_holding: watch::Sender<bool>,
    connections: Arc<AtomicUsize>,
    stop_listening: oneshot::Sender<()>,
    /// Returns the tasks of the connections, once it has stopped listening.
    listening: JoinHandle<JoinSet<io::Result<()>>>,
}

impl Relay {
    /// Moves the socket of the host of `dir` away, and listens under its name.
    pub(crate) fn start(dir: &Path, runtime: &Handle) -> Self {
        let host = dir.with_extension("socket");
        std::fs::rename(dir.join(SOCKET), &host).unwrap();
        let listener = runtime.block_on(async { UnixListener::bind(dir.join(SOCKET)) }).unwrap();

        let (is_holding, holds) = watch::channel(false);
        let (stop_listening, mut stopped) = oneshot::channel();
        let connections = Arc::<AtomicUsize>::default();
        let accepted = connections.clone();
        let listening = runtime.spawn(async move {
            let mut tasks = JoinSet::new();
            loop {
                tokio::select! {
                    guest = listener.accept() => tasks.spawn(connect(guest.unwrap().0, host.clone(), holds.clone())),
                    _ = &mut stopped => return tasks,
                };
                accepted.fetch_add(1, Ordering::SeqCst);
            }
        });
        Self { runtime: runtime.clone(), is_holding, connections, stop_listening, listening }
    }

    /// The number of connections so far, including those that have ended.
    pub(super) fn connection_count(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    pub(crate) fn hold_responses(&self) {
        self.is_holding.send_replace(true);
    }

    /// Delivers the responses that have arrived, and goes on holding later ones.
    pub(super) fn pass_held_responses(&self) {
        self.is_holding.send_replace(true);
    }

    /// Tells the guests that the host has ended. They first get its last responses if `delivers_rest`.
    pub(crate) fn end(self, delivers_rest: bool) {
        self.stop_listening.send(()).unwrap();
        self.runtime.block_on(async {
            let mut tasks = self.listening.await.unwrap();
            if delivers_rest {
                self.is_holding.send_replace(false);
                tasks.join_all().await;
            } else {
                tasks.shutdown().await;
            }
        });
    }
}

/// Connects a guest to the socket of the `host`, until the guest has been told that the host has hung up.
async fn connect(
    mut guest: UnixStream,
    host: PathBuf,
    mut is_holding: watch::Receiver<bool>,
) -> io::Result<()> {
    // A file comes with the hello, and proves the guest's rights.
    let mut host = UnixStream::connect(host).await?;
    let mut hello = [0; HELLO_BYTES_MAX];
    let (length, proof) =
        guest.async_io(Interest::READABLE, || receive_with_file(guest.as_fd(), &mut hello)).await?;
    send_with_file(host.as_fd(), &hello[..length], proof.ok_or(io::ErrorKind::UnexpectedEof)?.as_fd())?;

    let (mut from_guest, mut to_guest) = guest.split();
    let (mut from_host, mut to_host) = host.split();
    let requests = async {
        let _either_has_ended = tokio::io::copy(&mut from_guest, &mut to_host).await;
        let _ended_already = to_host.shutdown().await;
        std::future::pending().await
    };
    let responses = async {
        loop {
            let mut held = Vec::with_capacity(1 << 16);
            let has_ended = !matches!(from_host.read_buf(&mut held).await, Ok(1..));
            if *is_holding.borrow_and_update() {
                is_holding.changed().await.map_err(io::Error::other)?;
            }
            if has_ended {
                return Ok(());
            }

            while matches!(from_host.try_read_buf(&mut held), Ok(1..)) {}
            to_guest.write_all(&held).await?;
        }
    };
    tokio::select! {
        ended = responses => ended,
        never = requests => never,
    }
}
