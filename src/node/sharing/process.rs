//! The task that makes this process the host or a guest of a shared map, as [`Succession`] decides, until the map is closed.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use raftmap_process::without_forks;
use raftmap_storage::OpenError;
use raftmap_storage::os::{Access, Occupant, ParentOnly, Presence, SharedDir};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::guest::{HostConnection, JoinError};
use super::host::Host;
use super::obstacle::Obstacle;
use super::seat::{Recovery, Seat};
use super::stand_in::{self, Doorkeeper, RequestGate, WaitingProgram};
use super::succession::{Role, Succession, Vacancy};
use super::{Ending, SESSION_OWNER, host_options};
use crate::clerk::Clerk;
use crate::clerk::connection::link::ConnectionListener;
use crate::node::core::replica::ReplicaInput;
use crate::node::core::stop::chain;
use crate::node::io::inbox::InboxLane;
use crate::node::io::local::LocalGateway;
use crate::node::{Node, NodeOptions, OpenOptions, StartError, StopReason};

const SILENT_HOST_WARNING_DELAY: Duration = Duration::from_secs(5);
/// How often a process looks whether a host that has not answered is stopped.
const SILENT_HOST_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    /// `LOCK`, held for as long as this process may believe that it has a lease, or that a write of its session is in doubt.
    presence: Option<Presence>,
    /// The process that has last welcomed this one.
    known_host: Option<u32>,
    /// Why this process's latest takeover has failed, if no host has welcomed it since.
    failed_takeover: Option<String>,
}

/// A node that serves, with the socket and the locks of its directory.
struct Hosting {
    node: Node,
    seat: Seat,
}

/// What follows an attempt to run the map in this process.
enum AfterAttempt {
    /// The process looks for a host.
    Search,
    /// The process has run the map to its end. The reason is that of a node that has stopped by itself.
    End(Option<StopReason>),
}

impl SharingProcess {
    pub(super) fn new(
        path: &Path,
        options: OpenOptions,
        clerk: Clerk,
        opened: oneshot::Sender<Result<(), StartError>>,
        ending: watch::Receiver<Option<Ending>>,
    ) -> Self {
        let open_timeout = options.lock_timeout_or_default();
        // A command's calls should fail with the reason why there is no host, and not just after that with their deadline.
        let takeover_timeout = options.command_timeout.map_or(open_timeout, |timeout| timeout / 4 * 3);
        Self {
            path: path.into(),
            dir: SharedDir::new(path),
            succession: Succession::new(options.role(), open_timeout, takeover_timeout),
            options,
            clerk,
            opened: Some(opened),
            ending,
            presence: None,
            known_host: None,
            failed_takeover: None,
        }
    }

    /// How long calls wait without a host.
    pub(super) fn takeover_timeout(&self) -> Duration {
        self.succession.takeover_timeout()
    }

    /// Runs until the map is closed, or the open has failed. Returns the reason if this process's node has stopped by itself.
    pub(super) async fn run(&mut self) -> Option<StopReason> {
        self.follow_hosts().await.unwrap_or_else(|error| {
            self.finish_open(Err(error));
            None
        })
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

    /// Is a guest of one host after the other, until the map is to be closed or this process has hosted it.
    async fn follow_hosts(&mut self) -> Result<Option<StopReason>, StartError> {
        while self.ending.borrow().is_none() {
            if self.succession.tries_lock() {
                let began = Instant::now();
                match self.try_running_map().await {
                    Ok(AfterAttempt::End(fault)) => return Ok(fault),
                    Ok(AfterAttempt::Search) => {}
                    Err(error) if !self.succession.has_joined() => return Err(error),
                    Err(error) => self.on_takeover_failed(&error, began.elapsed()),
                }
            }

            let began = Instant::now();
            if let Err(error) = self.visit_host(None).await? {
                if matches!(error, JoinError::HostLeft) {
                    self.succession.on_wait_in_vain(began.elapsed());
                }
                self.pause(error).await?;
            }
        }
        Ok(None)
    }

    fn on_takeover_failed(&mut self, error: &StartError, took: Duration) {
        tracing::warn!(dir = %self.path.display(), error = chain(error), "cannot take over a shared map");
        self.succession.on_takeover_failed();
        self.succession.on_wait_in_vain(took);
        self.failed_takeover = Some(chain(error));
    }

    /// Waits for the next attempt after `error`, and fails the open or the calls if their time is up.
    async fn pause(&mut self, error: JoinError) -> Result<(), StartError> {
        let is_final = match &error {
            // The command tells a host that is late from a directory that is in use.
            JoinError::Silent(why) if self.options.command_timeout.is_some() => {
                return Err(StartError::NotReady(why.clone()));
            }
            JoinError::Io(error) => error.kind() == io::ErrorKind::PermissionDenied,
            JoinError::Silent(_) => true,
            JoinError::NoHost | JoinError::HostLeft | JoinError::Refused(_) => false,
        };
        let obstacle = Obstacle { dir: &self.dir, path: &self.path, role: self.options.role(), error };
        if is_final && !self.succession.has_joined() {
            return Err(obstacle.into_open_error());
        }

        let pause = match self.succession.on_no_host() {
            Vacancy::GiveUp => return Err(obstacle.into_open_error()),
            Vacancy::Pause(pause) => pause,
            Vacancy::Overdue(pause) => {
                self.clerk
                    .fail_calls_without_host(obstacle.explain_failed_calls(self.failed_takeover.as_deref()));
                pause
            }
        };
        let _cut_short_by_a_close = tokio::time::timeout(pause, self.wait_for_ending()).await;
        Ok(())
    }

    /// Whether the files let this process host. Anybody may who creates the map.
    fn files_allow_hosting(&self) -> bool {
        match self.dir.prove_access(Access::Write) {
            Ok(proof) => proof.allows_hosting(),
            // The open says what is wrong.
            Err(error) => error.kind() != io::ErrorKind::PermissionDenied,
        }
    }

    /// Runs the map, unless another process has the directory, or this one must leave it to the files' owner.
    async fn try_running_map(&mut self) -> Result<AfterAttempt, StartError> {
        if self.options.role() == Role::Reader {
            return self.read_alone().await;
        }
        if !self.files_allow_hosting() {
            return Ok(AfterAttempt::Search);
        }
        let Some(seat) =
            Seat::try_take(&self.dir, &self.path, &self.options, &self.succession, self.known_host)?
        else {
            return Ok(AfterAttempt::Search);
        };

        let opening = self.succession.opening(seat.lock.is_alone);
        let options = host_options(&self.path, self.options.clone(), opening);
        if self.options.role() == Role::StandIn {
            return self.stand_in(seat, options).await;
        }

        let Recovery::Serves(node) = seat.recover(options, self.wait_for_ending()).await? else {
            return Ok(AfterAttempt::End(None));
        };
        self.presence = Some(seat.lock.presence.clone());
        Ok(AfterAttempt::End(self.host(Hosting { node: *node, seat }).await))
    }

    /// Serves this process from the files as they are now, until the map is to be closed.
    async fn read_alone(&self) -> Result<AfterAttempt, StartError> {
        let options = OpenOptions { is_shared: false, ..self.options.clone() };
        let opened = tokio::select! {
            opened = Node::open_with(&*self.path, options) => opened,
            _ = self.wait_for_ending() => return Ok(AfterAttempt::End(None)),
        };
        let node = match opened {
            Err(StartError::Storage(OpenError::InUse { .. })) => return Ok(AfterAttempt::Search),
            opened => opened?,
        };

        self.send_calls_to(&node);
        tokio::select! {
            _ = self.wait_for_ending() => node.stop_abruptly(),
            _ = node.stop_reason() => {}
        }
        Ok(AfterAttempt::End(node.stop_reason().await))
    }

    /// Makes `node`, which runs in this process, the last server of this process's client.
    fn send_calls_to(&self, node: &Node) {
        let gateway = LocalGateway::new(node.shared.clone(), SESSION_OWNER);
        self.clerk.become_host(&node.clerk, node._runtime.handle(), |events| {
            gateway.open_in_process_connection(events)
        });
    }

    /// Runs the map for this process alone, until it is to be closed or a program wants it.
    async fn stand_in(&mut self, seat: Seat, options: NodeOptions) -> Result<AfterAttempt, StartError> {
        let mut doorkeeper = Doorkeeper::default();
        let cancellation = async {
            tokio::select! {
                program = doorkeeper.wait_for_program(&seat.listener) => Some(program),
                _ = self.wait_for_ending() => None,
            }
        };
        let node = match seat.recover(options, cancellation).await? {
            Recovery::Serves(node) => node,
            Recovery::Cancelled(program) => {
                drop(seat);
                return Ok(self.give_way_to(program, None));
            }
        };

        // The visit ends at the close, or when the stand-in has given way.
        let (socket, host_end) = stand_in::socket_pair()
            .map_err(|source| StartError::Io { path: self.path.to_path_buf(), source })?;
        let host = Host::new(self.dir.clone(), &seat.lock, node.shared.clone(), self.options.wall_clock_ttls);
        let gate = RequestGate::new(self.clerk.clone());
        let serve = stand_in::serve(*node, seat, doorkeeper, gate.clone(), host.serve(host_end));
        let ((program, fault), visited) = tokio::join!(serve, self.visit_host(Some((socket, gate))));

        match visited? {
            Err(error) if program.is_none() && fault.is_none() => {
                Err(StartError::NotShared { dir: self.path.to_path_buf(), why: error.to_string() })
            }
            Ok(()) | Err(_) => Ok(self.give_way_to(program, fault)),
        }
    }

    /// Decides what follows a stand-in that has released the directory.
    fn give_way_to(&mut self, program: Option<WaitingProgram>, fault: Option<StopReason>) -> AfterAttempt {
        if let Some(fault) = fault {
            self.clerk.fail_calls_without_host(chain(&fault));
            return AfterAttempt::End(Some(fault));
        }
        if program.is_some_and(|program| program.needs_map_alone) {
            self.presence = None;
        }
        self.succession.on_gave_way();
        AfterAttempt::Search
    }

    /// Is a guest of the current host until that ends, or the map is to be closed. The inner error says why this process has not
    /// become its guest. With `own_host`, the host is this process's stand-in at the other end of that socket, and behind that gate.
    async fn visit_host(
        &mut self,
        own_host: Option<(ParentOnly<UnixStream>, RequestGate)>,
    ) -> Result<Result<(), JoinError>, StartError> {
        let (own_socket, gate) = own_host.unzip();
        let joined = tokio::select! {
            biased;
            _ = self.wait_for_ending() => return Ok(Ok(())),
            joined = self.join(own_socket) => joined,
        };
        match joined {
            Ok((connection, presence)) => self.visit(connection, presence, gate).await.map(Ok),
            Err(error) => Ok(Err(error)),
        }
    }

    /// Connects to the host. A guest that may write also gets its hold of `LOCK`.
    async fn join(
        &self,
        own_host: Option<ParentOnly<UnixStream>>,
    ) -> Result<(HostConnection, Option<Presence>), JoinError> {
        let proof = self.dir.prove_access(self.options.access())?;
        let access = proof.access;
        let may_host = self.options.role() == Role::Heir && proof.allows_hosting();
        let socket = match own_host.map_or_else(|| self.dir.connect(), Ok) {
            // A stale socket blocks no process, whatever its mode.
            Err(error)
                if error.kind() == io::ErrorKind::PermissionDenied
                    && self.dir.occupant() != Occupant::Host =>
            {
                return Err(JoinError::NoHost);
            }
            socket => socket?,
        };

        let connection = tokio::select! {
            opened = HostConnection::open(socket, &self.dir, proof, may_host) => opened?,
            why = self.give_up_on_silent_host() => return Err(JoinError::Silent(why)),
        };
        let presence = match access {
            Access::Write => Some(self.dir.try_join()?.ok_or(JoinError::NoHost)?),
            Access::Read => None,
        };
        Ok((connection, presence))
    }

    /// Returns the reason once the open should no longer wait for a host that listens and does not answer.
    ///
    /// A host that recovers answers in the end, so only the command gives up on one. A process that has joined waits for ever: its
    /// calls have their deadlines.
    async fn give_up_on_silent_host(&self) -> String {
        let began = Instant::now();
        let timeout = self.options.command_timeout.unwrap_or(self.succession.takeover_timeout());
        let mut last_seen_running = began;
        let mut has_warned = false;
        loop {
            tokio::time::sleep(SILENT_HOST_POLL_INTERVAL).await;
            if !has_warned && began.elapsed() >= SILENT_HOST_WARNING_DELAY {
                has_warned = true;
                tracing::warn!(
                    dir = %self.path.display(),
                    "the host of a shared map does not answer: it is stopped or still recovers; this process waits for it"
                );
            }
            if self.succession.has_joined() {
                continue;
            }

            match self.dir.latest_writer_pid().filter(|pid| is_stopped(*pid)) {
                Some(pid) if last_seen_running.elapsed() >= timeout => {
                    return format!(
                        "the host, process {pid}, is stopped: let that process continue, or end it"
                    );
                }
                Some(_) => continue,
                None => last_seen_running = Instant::now(),
            }
            if self.options.command_timeout.is_some() && began.elapsed() >= timeout {
                return format!(
                    "the host has not answered within {timeout:?}: it is stopped or still recovers"
                );
            }
        }
    }

    /// Is a guest until the connection ends, or the map is to be closed.
    async fn visit(
        &mut self,
        connection: HostConnection,
        presence: Option<Presence>,
        gate: Option<RequestGate>,
    ) -> Result<(), StartError> {
        if !self.succession.has_joined() {
            self.check_options(&connection)?;
            if presence.is_none() {
                self.clerk.refuse_writes();
            }
        }
        self.failed_takeover = None;
        self.known_host = self.dir.latest_writer_pid();
        self.presence = presence.or(self.presence.take());
        self.succession.on_welcome();
        let link = gate.map_or_else(|| connection.link(), |gate| gate.in_front_of(connection.link()));
        let events = self.clerk.attach_host(link);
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
        if self.options.wall_clock_ttls == theirs
            || self.options.role() != Role::Heir
            || !self.files_allow_hosting()
        {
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
        self.send_calls_to(&node);
        let host = Host::new(self.dir.clone(), &seat.lock, node.shared.clone(), self.options.wall_clock_ttls);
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

/// Whether a signal or a debugger has stopped the process `pid`. Only Linux tells.
fn is_stopped(pid: u32) -> bool {
    let status = without_forks(|| std::fs::read_to_string(format!("/proc/{pid}/status"))).unwrap_or_default();
    status.lines().any(|line| line.starts_with("State:") && line.contains("stop"))
}
