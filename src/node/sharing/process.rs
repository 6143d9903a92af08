//! The task that makes this process the host or a guest of a shared map, as [`Succession`] decides, until the map is closed.

use std::convert::Infallible;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raftmap_process::socket::AsyncSocket;
use raftmap_storage::fs::Fs;
use raftmap_storage::os::socket::SOCKET;
use raftmap_storage::os::{Access, HostLock, SharedDir, SharedDirLock};
use raftmap_storage::{OpenError, has_log};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

use super::guest::{HostConnection, JoinError};
use super::host::Host;
use super::succession::{Opening, Succession, Vacancy};
use super::{Ending, SESSION_OWNER, host_options};
use crate::clerk::Clerk;
use crate::clerk::connection::link::ConnectionListener;
use crate::node::io::inbox::InboxLane;
use crate::node::io::local::LocalGateway;
use crate::node::replica::ReplicaInput;
use crate::node::start::directory;
use crate::node::stop::chain;
use crate::node::{Node, OpenOptions, StartError, StopReason};

const SILENT_HOST_WARNING_DELAY: Duration = Duration::from_secs(5);

/// This process's part in a shared map.
pub(super) struct SharingProcess {
    path: Box<Path>,
    dir: SharedDir,
    options: OpenOptions,
    clerk: Clerk,
    succession: Succession,
    /// Takes the result of the open.
    opened: Option<oneshot::Sender<Result<(), StartError>>>,
    ending: watch::Receiver<Option<Ending>>,
    /// `LOCK`, held for as long as this process may believe that it has a lease.
    presence: Option<SharedDirLock>,
}

/// A node that serves, with the socket and the locks of its directory.
struct Hosting {
    node: Node,
    seat: Seat,
}

/// The socket and the locks. The socket's name goes first.
struct Seat {
    dir: SharedDir,
    listener: AsyncSocket<UnixListener>,
    lock: Arc<HostLock>,
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.dir.remove_socket();
    }
}

impl SharingProcess {
    pub(super) fn new(
        path: &Path,
        options: OpenOptions,
        clerk: Clerk,
        opened: oneshot::Sender<Result<(), StartError>>,
        ending: watch::Receiver<Option<Ending>>,
    ) -> Self {
        Self {
            path: path.into(),
            dir: SharedDir::new(path),
            succession: Succession::new(options.may_host(), options.lock_timeout_or_default()),
            options,
            clerk,
            opened: Some(opened),
            ending,
            presence: None,
        }
    }

    /// Runs until the map is closed, or the open has failed. Returns the reason if this process's node has stopped by itself.
    pub(super) async fn run(&mut self) -> Option<StopReason> {
        match self.find_host().await {
            Ok(hosting) => self.host(hosting?).await,
            Err(error) => {
                self.finish_open(Err(error));
                None
            }
        }
    }

    /// Returns once the map is to be closed.
    pub(super) async fn wait_for_ending(&self) -> Ending {
        let mut ending = self.ending.clone();
        let asked = ending.wait_for(Option::is_some).await;
        asked.ok().and_then(|asked| *asked).unwrap_or(Ending::Crash)
    }

    fn finish_open(&mut self, result: Result<(), StartError>) {
        if let Some(opened) = self.opened.take() {
            let _gone = opened.send(result);
        }
    }

    /// Is a guest of one host after the other, until this process becomes the host. `None`: the map is to be closed.
    async fn find_host(&mut self) -> Result<Option<Hosting>, StartError> {
        let mut failed_takeover = None;
        while self.ending.borrow().is_none() {
            if self.succession.tries_lock() {
                match self.try_hosting().await {
                    Ok(Some(hosting)) => return Ok(Some(hosting)),
                    Ok(None) => {}
                    Err(error) if !self.succession.has_joined() => return Err(error),
                    Err(error) => {
                        tracing::warn!(dir = %self.path.display(), error = chain(&error), "cannot take over a shared map");
                        self.succession.on_takeover_failed();
                        failed_takeover = Some(chain(&error));
                    }
                }
            }
            let joined = tokio::select! {
                joined = self.join() => joined,
                _ = self.wait_for_ending() => break,
            };
            match joined {
                Ok((connection, presence)) => {
                    failed_takeover = None;
                    self.visit(connection, presence).await?;
                }
                Err(error) => self.pause(error, failed_takeover.as_deref()).await?,
            }
        }
        Ok(None)
    }

    async fn pause(&mut self, error: JoinError, failed_takeover: Option<&str>) -> Result<(), StartError> {
        let is_denied =
            matches!(&error, JoinError::Io(error) if error.kind() == io::ErrorKind::PermissionDenied);
        let pause = match self.succession.on_no_host() {
            _ if is_denied && !self.succession.has_joined() => return Err(self.open_error(error)),
            Vacancy::GiveUp => return Err(self.open_error(error)),
            Vacancy::Pause(pause) => pause,
            Vacancy::Overdue(pause) => {
                let advice = failed_takeover.map_or_else(
                    || "calls work again once a process of the files' owner opens it with `OpenOptions::shared`".into(),
                    |why| format!("this process cannot take over: {why}"),
                );
                let dir = self.path.display();
                self.clerk
                    .fail_calls_without_host(format!("the map in {dir} cannot be used: {error}; {advice}"));
                pause
            }
        };
        tokio::time::sleep(pause).await;
        Ok(())
    }

    fn open_error(&self, error: JoinError) -> StartError {
        let dir = self.path.to_path_buf();
        match error {
            JoinError::NoHost
                if has_log(self.dir.fs(), &dir).is_ok_and(|has_log| !has_log) && !self.options.may_host() =>
            {
                StartError::NoMap { dir }
            }
            JoinError::NoHost if self.dir.has_host() && !dir.join(SOCKET).exists() => StartError::NotShared {
                dir,
                why: format!("a process hosts it, but `{SOCKET}` was deleted: restart that process"),
            },
            JoinError::NoHost => match raftmap_storage::in_use(self.dir.fs(), &dir) {
                Some(in_use) if self.options.may_host() => in_use.into(),
                _ => StartError::NoHost { dir },
            },
            JoinError::Refused(_) | JoinError::Io(_) => StartError::NotShared { dir, why: error.to_string() },
        }
    }

    /// Whether the files let this process host. Anybody may who creates the map.
    fn files_allow_hosting(&self) -> bool {
        match self.dir.prove_access(Access::Write) {
            Ok(proof) => proof.allows_hosting(),
            // The open says what is wrong.
            Err(error) => error.kind() != io::ErrorKind::PermissionDenied,
        }
    }

    /// `None`: another process has the directory, or this one must leave it to the files' owner.
    async fn try_hosting(&mut self) -> Result<Option<Hosting>, StartError> {
        if !self.files_allow_hosting() {
            return Ok(None);
        }
        let Some(seat) = self.try_seat()? else { return Ok(None) };
        let opening = self.succession.opening(seat.lock.is_alone);
        let options = host_options(&self.path, self.options.clone(), opening);
        let node = Node::open_private(self.dir.fs_under(&seat.lock), options).await?;
        Ok(Some(Hosting { node, seat }))
    }

    /// Takes the locks, and listens at once: guests wait for the recovery in the socket's backlog.
    fn try_seat(&mut self) -> Result<Option<Seat>, StartError> {
        let path = &*self.path;
        let fs = self.dir.fs();
        let failed = |op| move |source| StartError::Storage(OpenError::Io { op, path: path.into(), source });
        let Opening { creates, .. } = self.succession.opening(false);
        let options = host_options(path, self.options.clone(), Opening { creates, cleans_up: false });
        let locked = match self.dir.try_lock() {
            Err(_) if creates && !path.is_dir() => {
                directory::check_directory(fs, &options)?;
                fs.create_dir_all(path).map_err(failed("make"))?;
                self.dir.try_lock()
            }
            locked => locked,
        };
        let Some(directory) = locked.map_err(failed("lock"))? else { return Ok(None) };
        directory::check_directory(fs, &options)?;
        if !creates && !has_log(fs, path)? {
            return Err(StartError::NoMap { dir: path.into() });
        }
        let Some(lock) = self.dir.try_host(directory).map_err(failed("lock"))? else { return Ok(None) };
        let listener = self.dir.listen().and_then(AsyncSocket::new).map_err(|error| match error.kind() {
            io::ErrorKind::AddrInUse => StartError::ForeignFile { path: path.join(SOCKET) },
            _ => failed("make a socket in")(error),
        })?;
        let seat = Seat { dir: self.dir.clone(), listener, lock: Arc::new(lock) };
        self.presence = self.dir.try_join().map_err(failed("lock"))?;
        Ok(Some(seat))
    }

    /// Connects to the host. A guest that may write also gets its hold of `LOCK`.
    async fn join(&self) -> Result<(HostConnection, Option<SharedDirLock>), JoinError> {
        let proof = self.dir.prove_access(self.options.access())?;
        let access = proof.access;
        let may_host = self.options.may_host() && proof.allows_hosting();
        let connection = tokio::select! {
            opened = HostConnection::open(&self.dir, proof, may_host) => opened,
            never = self.warn_of_silent_host() => match never {},
        };
        let connection = match connection {
            // A stale socket blocks no process, whatever its mode.
            Err(JoinError::Io(error))
                if error.kind() == io::ErrorKind::PermissionDenied && !self.dir.has_host() =>
            {
                Err(JoinError::NoHost)
            }
            connection => connection,
        }?;
        let presence = match access {
            Access::Write => Some(self.dir.try_join()?.ok_or(JoinError::NoHost)?),
            Access::Read => None,
        };
        Ok((connection, presence))
    }

    async fn warn_of_silent_host(&self) -> Infallible {
        tokio::time::sleep(SILENT_HOST_WARNING_DELAY).await;
        tracing::warn!(
            dir = %self.path.display(),
            "the host of a shared map does not answer: it is stopped or still recovers; this process waits until it answers or ends"
        );
        std::future::pending().await
    }

    /// Is a guest until the connection ends, or the map is to be closed.
    async fn visit(
        &mut self,
        connection: HostConnection,
        presence: Option<SharedDirLock>,
    ) -> Result<(), StartError> {
        if !self.succession.has_joined() {
            self.check_options(&connection)?;
            if presence.is_none() {
                self.clerk.refuse_writes();
            }
        }
        self.presence = presence.or(self.presence.take());
        self.succession.on_welcome();
        let events = self.clerk.attach_host(connection.link());
        self.finish_open(Ok(()));
        tokio::select! {
            () = connection.run(|responses| events.deliver_responses(responses)) => {}
            _ = self.wait_for_ending() => {}
        }
        events.on_closed();
        Ok(())
    }

    /// After a takeover, a process with another kind of clock would let other keys expire.
    fn check_options(&self, connection: &HostConnection) -> Result<(), StartError> {
        let theirs = connection.welcome().wall_clock_ttls;
        if self.options.wall_clock_ttls == theirs || !self.options.may_host() || !self.files_allow_hosting() {
            return Ok(());
        }
        let with = if theirs { "with" } else { "without" };
        Err(StartError::NotShared {
            dir: self.path.to_path_buf(),
            why: format!(
                "its host runs {with} `OpenOptions::wall_clock_ttls`: do the same, or use `OpenOptions::guest`"
            ),
        })
    }

    /// Serves this process and the guests until the map is to be closed, or the node stops by itself.
    async fn host(&mut self, Hosting { node, seat }: Hosting) -> Option<StopReason> {
        let gateway = LocalGateway::new(node.shared.clone(), SESSION_OWNER);
        self.clerk.become_host(&node.clerk, node._runtime.handle(), |events| {
            gateway.open_in_process_connection(events)
        });
        let host = Host::new(self.dir.clone(), node.shared.clone(), self.options.wall_clock_ttls);
        let mut guests = JoinSet::new();

        // As for a private map, the open waits for the compaction of a wasteful directory, which hosts that were killed have left.
        // The guests are served meanwhile.
        let run = async {
            tokio::select! {
                () = node.compact_if_wasteful() => {}
                _ = self.wait_for_ending() => {}
            }
            self.finish_open(Ok(()));
            self.wait_for_ending().await
        };
        let ending = tokio::select! {
            () = host.accept_guests(&seat.listener, &mut guests) => None,
            _ = node.stop_reason() => None,
            ending = run => Some(ending),
        };
        self.finish_open(Ok(()));
        if ending.is_some() {
            self.presence = None;
        }

        // A host with guests does all that the close of a private map does, but serves them until that is done.
        let hand_over = async {
            node.mark_stopping();
            tokio::join!(node.compact_if_wasteful(), host.wait_for_long_reads());
            let _ended_already = node.shared.inbox.push(InboxLane::Internal, ReplicaInput::HandOver);
            node.stop_reason().await
        };
        match ending {
            Some(Ending::Close) if guests.is_empty() => _ = node.stop().await,
            Some(Ending::Close) => tokio::select! {
                () = host.accept_guests(&seat.listener, &mut guests) => {}
                _ = hand_over => {}
            },
            Some(Ending::Crash) => node.stop_abruptly(),
            None => {}
        }

        let reason = node.stop_reason().await;
        // The guests learn of the end once they can take over.
        drop(seat);
        guests.shutdown().await;
        reason
    }
}
