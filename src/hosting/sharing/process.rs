//! The task that runs one process's side of a shared map, from the open to the close.
//!
//! The [host](crate::hosting::sharing) is whichever process holds the directory's locks, so each process repeats these
//! steps:
//!
//! 1. Try to take the directory's locks and its socket, which together are the [`Seat`]. On success, open the node, and
//!    serve guests until the map is closed or the node stops.
//! 2. Otherwise connect to the host. Once the host has *welcomed* (accepted) this process, stay its guest until the
//!    connection ends. Then return to step 1, which is how a guest *takes over* from a host that has exited.
//! 3. If no host accepts the connection, pause and return to step 1.
//!
//! The application keeps the same client, a [`Clerk`], throughout; only the server behind it changes.
//!
//! # Roles
//!
//! The opener is either an application (a *program*) or the `raftmap` command-line tool (the *command*). Only the
//! command sets `options.command_timeout`. The [`Role`] says what each opener does in step 1:
//!
//! | role      | opener                               | step 1                                               |
//! |-----------|--------------------------------------|------------------------------------------------------|
//! | `Heir`    | a program that writes                | hosts the map for all processes                      |
//! | `Guest`   | an opener that never runs the map    | skipped                                              |
//! | `StandIn` | the command, when it writes          | hosts for itself, until a program wants the map      |
//! | `Reader`  | the command, when it reads           | after losing its host, reads the files by itself     |
//! | `Visitor` | a read-only open that found a host   | the same, unless other guests await the next host    |
//!
//! A stand-in *gives way* to a program: it stops its node and releases the directory.
//!
//! # States
//!
//! ```text
//! follow_hosts            the loop over the three steps
//! ├─ try_running_map      step 1; if another process has the locks, go to step 2
//! │  ├─ run_as_host       Heir: ends the loop
//! │  ├─ read_alone        Reader: ends the loop
//! │  └─ run_stand_in      StandIn: after giving way, go to step 2
//! ├─ visit_host           step 2; if no host welcomes the process, go to step 3
//! │  └─ run_as_guest      when the connection ends, go to step 1
//! └─ wait_before_retry    step 3; then go to step 1
//! ```
//!
//! A process has *joined* once any host has welcomed it. Until then it is in its *initial open*, and a failure is
//! returned to the application. After joining, the process keeps searching for a host whatever fails.

use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use raftmap_process::runtime::boxed;
use raftmap_process::without_forks;
use raftmap_storage::OpenError;
use raftmap_storage::os::{Access, Occupant, ParentOnly, Presence, SharedDir};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::guest::{HostConnection, JoinError};
use super::host::Host;
use super::kept_views::expire_snapshots;
use super::obstacle::{Obstacle, has_left_path};
use super::seat::{Recovery, Seat};
use super::stand_in::{self, Doorkeeper, RequestGate, StandInEnd, WaitingProgram};
use super::succession::{Role, Succession, Vacancy};
use super::{SESSION_OWNER, host_options};
use crate::clerk::Clerk;
use crate::clerk::connection::link::{ConnectionListener, SharedFiles};
use crate::hosting::following::{self, Ending};
use crate::replica::machine::ReplicaInput;
use crate::replica::stop::{StopReason, chain};
use crate::server::error::StartError;
use crate::server::io::local::LocalGateway;
use crate::server::open_options::OpenOptions;
use crate::server::options::NodeOptions;
use crate::server::running::RunningNode;
use crate::wire::sharing::{GuestHello, ViewWish};

/// How long a connecting process waits for the host's answer before it logs a warning.
const SILENT_HOST_WARNING_DELAY: Duration = Duration::from_secs(5);

/// How often a connecting process checks whether a host that has not answered is suspended.
const SILENT_HOST_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state of this process as the host or a guest of a shared map.
pub(super) struct SharingProcess {
    /// The path of the data directory.
    path: Box<Path>,
    /// The data directory, with its locks and its socket.
    dir: SharedDir,
    options: OpenOptions,
    /// The application's client, which is attached to each host in turn.
    clerk: Clerk,
    /// The timers of the search for a host: when to try the locks, how long to pause, and when to give up. Also records
    /// whether this process has joined.
    succession: Succession,
    /// Reports the result of the open to the application. `None` once the result has been sent.
    open_result: Option<oneshot::Sender<Result<(), StartError>>>,
    /// The application's request to leave the map. Holds `None` while the map is to stay open.
    ending: watch::Receiver<Option<Ending>>,
    /// This process's shared lock on the file `LOCK`, which tells a new host that this client is still alive.
    ///
    /// A new host that finds no other holder removes all earlier sessions and *leases* (keys with a TTL that their
    /// client keeps renewing). So the lock is held while this process may rely on a lease, or has a write with an
    /// unknown outcome.
    ///
    /// - Taken on becoming the host (`try_running_map`) or a guest that may write (`run_as_guest`).
    /// - Released early when a host leaves the map (`run_as_host`), or for a program that opens the map unshared
    ///   (`give_way_to`).
    presence: Option<Presence>,
    /// The process id of the last host that has welcomed this process.
    known_host: Option<u32>,
    /// Why this process's latest takeover has failed. `None` if none has failed since a host last welcomed the process.
    failed_takeover: Option<String>,
    /// The refusal by a host that was logged last.
    logged_refusal: Option<String>,
}

/// A running node, together with the socket and the locks that make this process the host.
struct Hosting {
    node: RunningNode,
    seat: Seat,
}

/// The outcome of step 1, the attempt to run the map in this process.
enum AfterAttempt {
    /// The process does not run the map, and looks for a host.
    Search,
    /// The process has run the map, and the loop ends. Holds the node's reason if it has stopped by itself, and `None`
    /// if the application has closed the map.
    End(Option<StopReason>),
}

/// The way to a host that is this process's own stand-in.
struct OwnHost {
    /// This process's end of the connection to the stand-in.
    socket: ParentOnly<UnixStream>,
    /// Holds back this process's requests while the stand-in gives way.
    gate: RequestGate,
}

/// The outcome of step 2, the attempt to be a guest.
enum Visit {
    /// The connection to the host has ended, or the application is closing the map.
    Ended,
    /// No host has welcomed this process, for this reason.
    NotJoined(JoinError),
}

impl SharingProcess {
    /// Creates the state for the map at `path`. Nothing is locked or connected until [`Self::run`] is called.
    pub(super) fn new(
        path: &Path,
        options: OpenOptions,
        role: Role,
        clerk: Clerk,
        open_result: oneshot::Sender<Result<(), StartError>>,
        ending: watch::Receiver<Option<Ending>>,
    ) -> Self {
        let open_timeout = options.lock_timeout_or_default();
        // Give a command's search for a host less time than its calls have. The calls then fail with the reason why
        // there is no host, instead of a bare timeout.
        let takeover_timeout = match options.command_timeout {
            Some(call_timeout) => call_timeout / 4 * 3,
            None => open_timeout,
        };

        Self {
            path: path.into(),
            dir: SharedDir::new(path),
            succession: Succession::new(role, open_timeout, takeover_timeout),
            options,
            clerk,
            open_result: Some(open_result),
            ending,
            presence: None,
            known_host: None,
            failed_takeover: None,
            logged_refusal: None,
        }
    }

    /// Returns how long calls wait while the map has no host.
    pub(super) fn takeover_timeout(&self) -> Duration {
        self.succession.takeover_timeout()
    }

    /// Takes part in the map until it is closed or the open fails. Returns `Some` only if this process ran the node,
    /// and the node stopped by itself.
    pub(super) async fn run(&mut self) -> Option<StopReason> {
        let expiry = expire_snapshots(self.clerk.view_cell(), self.path.as_ref().into());
        let ended = tokio::select! {
            ended = self.follow_hosts() => ended,
            never = boxed(expiry) => match never {},
        };
        ended.unwrap_or_else(|error| {
            self.finish_open(Err(error));
            None
        })
    }

    /// Waits until the application asks to leave the map.
    pub(super) async fn wait_for_ending(&self) -> Ending {
        following::wait_for_ending(&self.ending).await
    }

    /// Reports the result of the open to the application. Only the first call has an effect.
    fn finish_open(&mut self, result: Result<(), StartError>) {
        if let Some(sender) = self.open_result.take() {
            let _gone = sender.send(result);
        }
    }

    /// Repeats the module's three steps until the map is closed or this process has run the map itself.
    ///
    /// - `Ok(None)`: the application has closed the map.
    /// - `Ok(Some(reason))`: this process's node has stopped by itself.
    /// - `Err`: the initial open has failed.
    async fn follow_hosts(&mut self) -> Result<Option<StopReason>, StartError> {
        while self.ending.borrow().is_none() {
            // An open that still waits has seen no map yet, so it means whichever directory its path has now.
            if !self.succession.has_joined() && has_left_path(&self.dir, &self.path) && self.path.is_dir() {
                self.dir = SharedDir::new(&self.path);
            }

            // Step 1: try to become the host. A failure ends the initial open, but a former guest carries on, because
            // another process may succeed in taking over.
            let may_have_missed_host =
                self.succession.role() == Role::Visitor && !self.succession.has_joined();
            if self.succession.tries_lock() || may_have_missed_host {
                let began = Instant::now();
                match self.try_running_map().await {
                    Ok(AfterAttempt::End(fault)) => return Ok(fault),
                    Ok(AfterAttempt::Search) => {}
                    Err(error) if !self.succession.has_joined() => return Err(error),
                    Err(error) => self.on_takeover_failed(&error, began.elapsed()),
                }
            }

            // Step 2: connect to the process that is the host.
            let began = Instant::now();
            if let Visit::NotJoined(error) = self.visit_host(None).await? {
                // The host exited before it could welcome this process. Count that wait against the timeout, or a
                // series of failing hosts would be waited for without end.
                if matches!(error, JoinError::HostLeft) {
                    self.succession.on_wait_in_vain(began.elapsed());
                }

                // Step 3.
                self.wait_before_retry(error).await?;
            }
        }
        Ok(None)
    }

    /// Records that this process has spent `took` on a takeover that has failed with `error`.
    fn on_takeover_failed(&mut self, error: &StartError, took: Duration) {
        tracing::warn!(
            dir = %self.path.display(),
            error = chain(error),
            "cannot take over a shared map"
        );
        self.succession.on_takeover_failed();
        self.succession.on_wait_in_vain(took);
        self.failed_takeover = Some(chain(error));
    }

    /// Waits before the next attempt to find a host. `error` is why the last attempt has failed.
    ///
    /// Once there has been no host for too long, the initial open fails. A map that is already open fails its calls
    /// instead, and keeps looking for a host.
    async fn wait_before_retry(&mut self, error: JoinError) -> Result<(), StartError> {
        // Waiting does not cure missing permissions, and a silent host has been waited for already. Both fail the
        // initial open at once.
        let is_final = match &error {
            // The command must be able to tell a host that is late from a directory that is in use.
            JoinError::Silent(why) if self.options.command_timeout.is_some() => {
                return Err(StartError::NotReady(why.clone()));
            }
            // A stand-in serves no guest, so a read-only open waits for the directory itself.
            JoinError::HostLeft
                if self.succession.role() == Role::Visitor && !self.succession.has_joined() =>
            {
                let path = self.path.to_path_buf();
                return Err(OpenError::InUse { path, pid: self.dir.latest_writer_pid() }.into());
            }
            JoinError::Io(error) => error.kind() == io::ErrorKind::PermissionDenied,
            JoinError::Silent(_) => true,
            JoinError::NoHost | JoinError::HostLeft | JoinError::Refused(_) => false,
            // The host may be about to exit for an upgrade.
            JoinError::OtherProtocol(_) => false,
        };
        self.log_new_refusal(&error);

        // An `Obstacle` turns the failure into an explanation for the user.
        let obstacle = Obstacle { dir: &self.dir, path: &self.path, role: self.succession.role(), error };
        if is_final && !self.succession.has_joined() {
            return Err(obstacle.into_open_error());
        }

        // The timeout has not passed (`Pause`), or has passed before (`GiveUp`) or after (`Overdue`) this process has
        // joined.
        let pause = match self.succession.on_no_host() {
            Vacancy::GiveUp => return Err(obstacle.into_open_error()),
            Vacancy::Pause(pause) => pause,
            Vacancy::Overdue(pause) => {
                let why = obstacle.explain_failed_calls(self.failed_takeover.as_deref());
                self.clerk.fail_calls_without_host(why);
                pause
            }
        };

        let _cut_short_by_a_close = tokio::time::timeout(pause, self.wait_for_ending()).await;
        Ok(())
    }

    /// Logs that a host has refused this process, unless it did so last time too. A program may wait for long,
    /// whereas the command soon prints the error.
    fn log_new_refusal(&mut self, error: &JoinError) {
        let is_refusal = matches!(error, JoinError::Refused(_) | JoinError::OtherProtocol(_));
        if !is_refusal || self.options.command_timeout.is_some() {
            return;
        }

        let why = error.to_string();
        if self.logged_refusal.as_ref() != Some(&why) {
            tracing::warn!(dir = %self.path.display(), why, "cannot join a shared map");
            self.logged_refusal = Some(why);
        }
    }

    /// Returns whether the owner and the permissions of the map's files allow this process to host. If the map does not
    /// exist yet, any process may create and host it.
    fn files_allow_hosting(&self) -> bool {
        // `prove_access` opens the map's file `NODE`, so the operating system checks the permissions.
        match self.dir.prove_access(Access::Write) {
            Ok(proof) => proof.allows_hosting(),
            // Any other error is left for the open of the node to report.
            Err(error) => error.kind() != io::ErrorKind::PermissionDenied,
        }
    }

    /// Tries to run the map in this process, and on success runs it until it is closed. Returns
    /// [`AfterAttempt::Search`] if another process holds the directory, or if this process must leave hosting to the
    /// owner of the files.
    async fn try_running_map(&mut self) -> Result<AfterAttempt, StartError> {
        if self.succession.role().may_read_alone() {
            return self.read_alone().await;
        }

        if !self.files_allow_hosting() {
            return Ok(AfterAttempt::Search);
        }
        if self.succession.has_joined() && self.dir.is_held_elsewhere() {
            self.clerk.explain_wait_for_host(format!(
                "the map in {} cannot be used: a process in another container or on another mount of the volume has taken \
                 it over; calls work again once that process has closed it, or five seconds after it is killed",
                self.path.display()
            ));
        }
        let seat = tokio::select! {
            seat = Seat::try_take(&self.dir, &self.path, &self.options, &self.succession, self.known_host) => seat?,
            _ = self.wait_for_ending() => return Ok(AfterAttempt::End(None)),
        };
        let Some(seat) = seat else {
            return Ok(AfterAttempt::Search);
        };

        // `opening` says whether the new host may create the map, and remove the sessions and leases of earlier runs.
        let opening = self.succession.opening(seat.lock.is_alone);
        let options = host_options(&self.path, self.options.clone(), opening);
        if self.succession.role() == Role::StandIn {
            return self.run_stand_in(seat, options).await;
        }

        // The recovery is cancelled if the application closes the map meanwhile.
        let Recovery::Serves(node) = seat.recover(options, self.wait_for_ending()).await? else {
            return Ok(AfterAttempt::End(None));
        };

        // Hold the presence separately from the seat, because leases can outlive a node that stops by itself.
        self.presence = Some(seat.lock.presence.clone());
        Ok(AfterAttempt::End(self.run_as_host(Hosting { node: *node, seat }).await))
    }

    /// Opens the files read-only, and serves this process from their current state until the map is closed. A reader
    /// does this after it has lost its host.
    async fn read_alone(&mut self) -> Result<AfterAttempt, StartError> {
        // Guests await their next host, who would end a visitor's reading. But they may be unable to host, so an open
        // that has met no host goes on, as it would have without looking for one.
        let steps_back = || match self.dir.occupant() {
            Occupant::Host => true,
            Occupant::Guests => self.succession.has_joined(),
            _ => false,
        };
        if self.succession.role() == Role::Visitor && steps_back() {
            return Ok(AfterAttempt::Search);
        }

        // Do not wait for the directory, whose holder may be the next host.
        let options =
            OpenOptions { is_shared: false, lock_timeout: Some(Duration::ZERO), ..self.options.clone() };
        let opened = tokio::select! {
            opened = RunningNode::open_unshared(self.path.to_path_buf(), options) => opened,
            _ = self.wait_for_ending() => return Ok(AfterAttempt::End(None)),
        };
        let node = match opened {
            Err(StartError::Storage(OpenError::InUse { .. })) => return Ok(AfterAttempt::Search),
            opened => opened?,
        };

        self.clerk.refuse_writes();
        self.send_calls_to(&node);
        self.finish_open(Ok(()));
        tokio::select! {
            _ = self.wait_for_ending() => node.stop_abruptly(),
            _ = node.stop_reason() => {}
        }
        Ok(AfterAttempt::End(node.stop_reason().await))
    }

    /// Sends this process's calls directly to `node`, which runs in this process. The client keeps this server until it
    /// is closed.
    fn send_calls_to(&self, node: &RunningNode) {
        let gateway = LocalGateway::new(node.link.shared.clone(), SESSION_OWNER);
        self.clerk.become_host(&node.clerk, node.runtime.handle(), |events| {
            gateway.open_in_process_connection(events)
        });
    }

    /// Runs a stand-in: a host that serves only this process, until the map is closed or a program wants the directory.
    async fn run_stand_in(&mut self, seat: Seat, options: NodeOptions) -> Result<AfterAttempt, StartError> {
        // The doorkeeper accepts connections on the socket, and reports the first program that wants the directory.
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

        // Connect to the stand-in as its guest, so that giving way looks like any other takeover to the client.
        let (socket, host_end) = stand_in::socket_pair()
            .map_err(|source| StartError::Io { path: self.path.to_path_buf(), source })?;
        let host = Host::new(self.dir.clone(), &seat.lock, node.link.shared.clone());
        let gate = RequestGate::new(self.clerk.clone());
        let serve = stand_in::serve(*node, seat, doorkeeper, gate.clone(), host.serve(host_end));

        // Run the host's side and the guest's side together. Neither is cancelled: both end by themselves when the map
        // is closed, the node stops, or the stand-in has given way.
        let (end, visit) = tokio::join!(serve, self.visit_host(Some(OwnHost { socket, gate })));
        let StandInEnd { program, fault } = end;

        // A waiting program or a stopped node (`fault`) explains a failure to join. Any other failure is an error.
        match visit? {
            Visit::NotJoined(error) if program.is_none() && fault.is_none() => {
                Err(StartError::NotShared { dir: self.path.to_path_buf(), why: error.to_string() })
            }
            Visit::Ended | Visit::NotJoined(_) => Ok(self.give_way_to(program, fault)),
        }
    }

    /// Decides how to continue after the stand-in has released the directory. `program` is the program that wants the
    /// directory, if any, and `fault` is the reason if the stand-in's node stopped by itself.
    fn give_way_to(&mut self, program: Option<WaitingProgram>, fault: Option<StopReason>) -> AfterAttempt {
        if let Some(fault) = fault {
            self.clerk.fail_calls_without_host(chain(&fault));
            return AfterAttempt::End(Some(fault));
        }

        // A program that opens the map unshared needs `LOCK` exclusively.
        if program.is_some_and(|program| program.needs_map_alone) {
            self.presence = None;
        }
        self.succession.on_gave_way();
        AfterAttempt::Search
    }

    /// Connects to the host, and acts as its guest until the connection ends or the map is closed. With `own_host`, the
    /// host is this process's own stand-in. An error fails the initial open.
    async fn visit_host(&mut self, own_host: Option<OwnHost>) -> Result<Visit, StartError> {
        let (own_socket, gate) = match own_host {
            Some(OwnHost { socket, gate }) => (Some(socket), Some(gate)),
            None => (None, None),
        };

        // Closing the map abandons the attempt to connect. `biased` lets the close win if both are ready.
        let joined = tokio::select! {
            biased;
            _ = self.wait_for_ending() => return Ok(Visit::Ended),
            joined = self.join(own_socket) => joined,
        };

        match joined {
            Ok((connection, presence)) => {
                self.run_as_guest(connection, presence, gate).await?;
                Ok(Visit::Ended)
            }
            Err(error) => Ok(Visit::NotJoined(error)),
        }
    }

    /// Connects to the host, or uses `own_socket` to reach this process's stand-in, and waits for the welcome. If
    /// this process may write, also returns a shared lock on the file `LOCK`.
    async fn join(
        &self,
        own_socket: Option<ParentOnly<UnixStream>>,
    ) -> Result<(HostConnection, Option<Presence>), JoinError> {
        // The proof is an open descriptor of the map's file `NODE`. Its mode shows the host whether this guest may
        // write.
        let proof = self.dir.prove_access(self.options.access())?;
        let access = proof.access;
        let may_host = self.succession.role() == Role::Heir && proof.allows_hosting();

        let view = own_socket.is_none().then(ViewWish::default);
        let hello = GuestHello { view, ..GuestHello::new(may_host) };

        let socket = match own_socket {
            Some(socket) => socket,
            None => self.connect()?,
        };

        // Wait for the welcome. Giving up drops the handshake, and with it the socket.
        let files = SharedFiles { dir: self.dir.clone(), memory: self.options.memory };
        let connection = tokio::select! {
            opened = HostConnection::open(socket, files, proof, hello) => opened?,
            why = self.give_up_on_silent_host() => return Err(JoinError::Silent(why)),
        };

        // Only a writer can have leases, so a reader needs no lock. If `LOCK` is held exclusively, report no host, so
        // that the caller retries.
        let presence = match access {
            Access::Write => Some(self.dir.try_join()?.ok_or(JoinError::NoHost)?),
            Access::Read => None,
        };
        Ok((connection, presence))
    }

    /// Connects to the socket in the map's directory.
    fn connect(&self) -> Result<ParentOnly<UnixStream>, JoinError> {
        self.dir.connect().map_err(|error| {
            // A socket that a dead host left behind must not lock anybody out, whatever its permissions.
            let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
            if is_denied && self.dir.occupant() != Occupant::Host {
                JoinError::NoHost
            } else {
                JoinError::from(error)
            }
        })
    }

    /// Runs beside an attempt to join a host that listens but does not answer. Returns, with an explanation, once the
    /// initial open should stop waiting for that host.
    ///
    /// A host that is recovering answers in the end, so a program gives up only on a host that is suspended. The
    /// command also gives up on a slow host. A process that has joined before waits without a limit, because its calls
    /// have their own deadlines.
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

            // Give up if the host has been suspended for the whole timeout.
            match self.dir.latest_writer_pid().filter(|pid| is_stopped(*pid)) {
                Some(pid) if last_seen_running.elapsed() >= timeout => {
                    return format!(
                        "the host, process {pid}, is stopped: let that process continue, or end it"
                    );
                }
                Some(_) => continue,
                None => last_seen_running = Instant::now(),
            }

            // The host seems to be running, and only the command gives up on such a host.
            if self.options.command_timeout.is_some() && began.elapsed() >= timeout {
                return format!(
                    "the host has not answered within {timeout:?}: it is stopped or still recovers"
                );
            }
        }
    }

    /// Acts as a guest on `connection` until the connection ends or the map is closed. Fails only during the initial
    /// open, if this process's options conflict with the host's.
    ///
    /// `presence` is the lock on `LOCK` that a writer has taken, and `gate` holds back the requests to a stand-in that
    /// is giving way.
    async fn run_as_guest(
        &mut self,
        connection: HostConnection,
        presence: Option<Presence>,
        gate: Option<RequestGate>,
    ) -> Result<(), StartError> {
        // The first connection settles whether this process may write.
        if !self.succession.has_joined() && presence.is_none() {
            self.clerk.refuse_writes();
        }

        self.failed_takeover = None;
        self.known_host = self.dir.latest_writer_pid();
        // Keep the lock from the previous connection if this connection brings none.
        if presence.is_some() {
            self.presence = presence;
        }
        self.succession.on_welcome();

        // Send the client's calls to this host, which completes the initial open.
        let (link, _shortcuts) = match gate {
            Some(gate) => (gate.in_front_of(connection.link()), None),
            None => (connection.link(), Some(self.clerk.use_shortcuts(connection.shortcuts()))),
        };
        let events = self.clerk.attach_host(link);
        self.finish_open(Ok(()));

        // Deliver the host's responses until the connection ends. The client then waits for the next host.
        let forwarder = events.clone();
        let views = connection.fetch_views(self.clerk.view_cell(), self.options.command_timeout.is_none());
        tokio::select! {
            () = views => {}
            () = connection.run(move |responses| forwarder.deliver_responses(responses)) => {}
            _ = self.wait_for_ending() => {}
        }
        events.on_closed();
        Ok(())
    }

    /// Serves this process and its guests until the map is closed or the node stops. If the node stopped by itself,
    /// returns the reason.
    async fn run_as_host(&mut self, Hosting { node, seat }: Hosting) -> Option<StopReason> {
        self.send_calls_to(&node);
        let host = Host::new(self.dir.clone(), &seat.lock, node.link.shared.clone());
        let mut guests = JoinSet::new();

        // Phase 1: open. Hosts that were killed may have left a directory that is much larger than the map. The open is
        // reported once that is compacted, or once the application asks to leave.
        let open_and_wait = async {
            tokio::select! {
                () = node.compact_if_wasteful() => {}
                _ = self.wait_for_ending() => {}
            }
            self.finish_open(Ok(()));
            self.wait_for_ending().await
        };
        // Phase 2: serve. Guests are accepted from the start, while phase 1 still runs. `ending` is the application's
        // request to leave, or `None` if the node has stopped by itself. The guests' tasks live in `guests`, so they
        // outlast this `select!`.
        let ending = tokio::select! {
            () = host.accept_guests(&seat.listener, &mut guests) => None,
            _ = node.stop_reason() => None,
            ending = open_and_wait => Some(ending),
        };

        // The node may have stopped during the compaction, before the open was reported.
        self.finish_open(Ok(()));

        // A process that leaves the map no longer relies on its leases. If the node stopped by itself, the client is
        // still open and may believe in its leases, so the lock stays.
        if ending.is_some() {
            self.presence = None;
        }

        // Phase 3: stop the node. A host without guests simply stops it. A host with guests *hands over*: it lets their
        // backups and counts finish for a moment, tells the replica to stop, and serves guests until the node has
        // stopped.
        let hand_over = async {
            node.mark_stopping();
            tokio::join!(node.compact_if_wasteful(), host.wait_for_long_reads());
            node.link.tell(ReplicaInput::HandOver);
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

        // Phase 4: release the locks before disconnecting the guests, so that a guest can take over as soon as it
        // notices.
        drop(seat);
        guests.shutdown().await;
        reason
    }
}

/// Returns whether a signal or a debugger has suspended the process `pid`. Returns `false` on systems other than Linux.
fn is_stopped(pid: u32) -> bool {
    let status = without_forks(|| std::fs::read_to_string(format!("/proc/{pid}/status"))).unwrap_or_default();
    status.lines().any(|line| line.starts_with("State:") && line.contains("stop"))
}
