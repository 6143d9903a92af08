//! The task that does one process's part for a shared member, from the start to the close.
//!
//! ```text
//! run
//! ├─ keep_member
//! │  ├─ wait_for_lock    as a client, while another process runs the member
//! │  ├─ start_node
//! │  ├─ run_node         until the application closes the member, or the node stops by itself
//! │  └─ pause            if a restart may help: as a client without the lock, since the cause may lie in this process
//! └─ leave_to_others     otherwise as a client again, if another process can run the member
//! ```
//!
//! The application's `start` returns once the node runs, or the lock has been found taken. Until then, every failure is
//! returned to the application, except one that may pass while another process has announced to try again.
//!
//! After a stop that no restart mends the lock is released, so each other process tries the member once.
//! If one succeeds, all go on. If none does, each ends with the reason that it has met itself.
//!
//! The other members may refuse the certificate of the process that runs the node. While the member has no leader, a waiting
//! process that they accept therefore announces itself, and a running process that they do not accept gives the lock up.

use std::sync::Arc;
use std::time::Duration;

use raftmap_process::runtime::spawn_blocking;
use raftmap_storage::OpenError;
use raftmap_storage::fs::{Fs, LockError};
use raftmap_storage::os::{FileLock, OsLock, PinnedDirFs, lock_holder};
use raftmap_storage::types::{ClusterId, NodeId};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep};

use super::restarts::{self, HEALTHY_RUN, RestartPauses};
use super::{LAST_WRITES_TIMEOUT, MemberAccess};
use crate::clerk::Clerk;
use crate::hosting::following::{Ending, wait_for_ending};
use crate::hosting::member_access::OwnPart;
use crate::replica::cluster_view::ClusterView;
use crate::replica::stop::{StopReason, chain};
use crate::server::error::{StartError, open_task_error};
use crate::server::io::signals::FaultCell;
use crate::server::options::NodeOptions;
use crate::server::running::RunningNode;
use crate::server::start::directory;
use crate::wire::client::{RequestBody, ResponseBody};

/// How often a process that does not run the member tries the lock. This bounds the time for which no process runs it.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// For how many polls in a row the lock must be free to show that no other process wants to run the member.
const POLLS_UNTIL_ABANDONED: u32 = 5;
/// How often a process that does not run the member asks the member for the leader and the members.
const VIEW_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// What the keeper tells the application's handle.
pub(super) struct Published {
    pub(super) views: watch::Sender<ClusterView>,
    /// Set to `true` once the member is closed, or has stopped for good.
    pub(super) has_stopped: watch::Sender<bool>,
    /// Receives the reason for a final stop.
    pub(super) fault: FaultCell,
}

impl Published {
    fn set_view(&self, view: ClusterView) {
        if *self.views.borrow() != view {
            self.views.send_replace(view);
        }
    }

    /// Publishes that the member is down, and so knows no leader.
    fn forget_leader(&self) {
        let members = self.views.borrow().members.clone();
        self.set_view(ClusterView { leader: None, members });
    }
}

/// One process's part for a shared member.
pub(super) struct Keeper {
    options: NodeOptions,
    /// The cluster name that the data directory must have, if the member has a configured identity.
    cluster: ClusterId,
    /// The data directory. It is pinned, so a process never runs the member on a directory that has replaced it.
    dir: PinnedDirFs,
    /// The application's client.
    clerk: Clerk,
    access: Arc<MemberAccess>,
    published: Published,
    /// The application's request to close the member. Holds `None` while the member is to stay open.
    ending: watch::Receiver<Option<Ending>>,
}

/// Reports the result of the start to the application. `None` once the result has been sent.
type StartReport = Option<oneshot::Sender<Result<(), StartError>>>;

/// How a run of the node has ended.
enum RunEnd {
    /// The application has closed the member.
    Closed,
    /// The node has stopped by itself.
    Stopped(StopReason),
    /// The node was stopped in favour of a process that the other members accept.
    GaveWay,
}

impl Keeper {
    pub(super) fn new(
        options: NodeOptions,
        cluster: ClusterId,
        clerk: Clerk,
        access: Arc<MemberAccess>,
        published: Published,
        ending: watch::Receiver<Option<Ending>>,
    ) -> Self {
        let dir = PinnedDirFs::new(&options.config.dir);
        let asked = ending.clone();
        let client = clerk.clone();
        dir.refuse_local_lockers_while(move || asked.borrow().is_none() && client.check_usable().is_ok());
        Self { options, cluster, dir, clerk, access, published, ending }
    }

    /// Takes part in the member until it is closed or has stopped for good, and reports the start's result to `started`.
    pub(super) async fn run(self, started: oneshot::Sender<Result<(), StartError>>) {
        let mut report = Some(started);
        let fault = loop {
            let fault = match self.keep_member(&mut report).await {
                Ok(fault) => fault,
                Err(error) => match report.take() {
                    Some(report) => return drop(report.send(Err(error))),
                    None => Some(self.final_reason_for(&error)),
                },
            };

            self.access.set_own_part(OwnPart::Client);
            if !fault.as_ref().is_some_and(restarts::may_spare_other_processes) {
                break fault;
            }
            tokio::select! {
                goes_on = self.leave_to_others() => if !goes_on { break fault },
                // The stop is no failure of the close if another process has made up for it.
                _ = wait_for_ending(&self.ending) => break fault.filter(|_| !self.dir.has_writer()),
                never = self.poll_views() => match never {},
            }
        };

        if let Some(fault) = fault {
            self.published.fault.set(fault);
            self.clerk.end_with_node(LAST_WRITES_TIMEOUT).await;
        }
        self.clerk.close();

        // A closed member leaves no descriptor in the process.
        drop(self.dir);
        self.published.has_stopped.send_replace(true);
    }

    /// Logs that the member cannot be started, and returns that as the reason for its stop.
    fn final_reason_for(&self, error: &StartError) -> StopReason {
        let reason = StopReason::CannotStart(chain(error));
        tracing::error!(
            node = self.options.config.id,
            fault = %reason,
            "this process cannot run the member"
        );
        reason
    }

    /// Waits while other processes run the member, or try to. Returns `true` once they have done so for long enough that this
    /// process may try again, and `false` once none of them does.
    async fn leave_to_others(&self) -> bool {
        let began = Instant::now();
        let mut polls_without_runner = 0;
        while polls_without_runner < POLLS_UNTIL_ABANDONED {
            sleep(LOCK_POLL_INTERVAL).await;
            match self.on_directory(|dir, _| Ok(dir.has_writer() || dir.is_retry_announced())).await {
                Ok(true) if began.elapsed() >= HEALTHY_RUN => return true,
                Ok(true) => polls_without_runner = 0,
                Ok(false) | Err(_) => polls_without_runner += 1,
            }
        }
        false
    }

    /// Runs the member whenever this process gets the lock. Returns the reason for a stop that no restart mends, or
    /// `None` if the application has closed the member.
    async fn keep_member(&self, report: &mut StartReport) -> Result<Option<StopReason>, StartError> {
        let mut pauses = RestartPauses::new();
        let mut announcement = None;

        loop {
            let Some((lock, dir)) = self.wait_for_lock(report, announcement.take()).await? else {
                return Ok(None);
            };
            let (pause, why) = match self.start_node(&dir).await {
                Ok(node) => {
                    let began = Instant::now();
                    let reason = match self.run_node(node, report).await {
                        RunEnd::Closed => return Ok(None),
                        RunEnd::Stopped(reason) => reason,
                        RunEnd::GaveWay => {
                            drop((dir, lock));
                            self.access.set_own_part(OwnPart::Client);
                            sleep(LOCK_POLL_INTERVAL).await;
                            continue;
                        }
                    };
                    match pauses.after_stop(&reason, began.elapsed()) {
                        Some(pause) if self.ending.borrow().is_none() => (pause, chain(&reason)),
                        Some(_) | None => return Ok(Some(reason)),
                    }
                }
                Err(error) => match pauses.after_failed_start(&error, &self.options) {
                    Some(pause) if report.is_none() => (pause, chain(&error)),
                    // The member is down for all its processes. This one joins them, as it would while the member runs.
                    Some(pause) if self.is_retried_by_another().await? => (pause, chain(&error)),
                    Some(_) | None => return Err(error),
                },
            };

            // The cause may lie in this process alone, such as its lack of descriptors, so any other may try meanwhile.
            announcement = self.on_directory(|dir, _| Ok(dir.announce_retry())).await?;
            drop(dir);
            drop(lock);

            tracing::warn!(
                node = self.options.config.id,
                why,
                "the member is started again in {pause:?}, unless another process takes it over"
            );
            self.access.set_own_part(OwnPart::Restarts(why));
            self.published.forget_leader();
            finish_start(report);
            tokio::select! {
                () = sleep(pause) => {}
                _ = wait_for_ending(&self.ending) => return Ok(None),
                never = self.poll_views() => match never {},
            }
        }
    }

    /// Returns whether another process pauses between its attempts to run the member. Fails if that is another member.
    async fn is_retried_by_another(&self) -> Result<bool, StartError> {
        let cluster = self.cluster;
        self.on_directory(move |dir, options| {
            if !dir.is_retry_announced() {
                return Ok(false);
            }
            check_held_by_same_member(dir, options, cluster).map(|()| true)
        })
        .await
    }

    /// Returns the directory's lock with a file system that uses it, or `None` if the member is closed first.
    /// `announcement` is this process's, if it has failed to run the member.
    async fn wait_for_lock(
        &self,
        report: &mut StartReport,
        announcement: Option<FileLock>,
    ) -> Result<Option<(Arc<OsLock>, PinnedDirFs)>, StartError> {
        let mut may_take_over = true;
        if report.is_some() {
            match self.lock_at_start().await {
                Ok(Some(locked)) => return Ok(Some(locked)),
                Ok(None) => {}
                // A server's master may run the member as root, and its workers as another user.
                Err(error) if restarts::lacks_permission(&error) && self.access.answers().await => {
                    tracing::warn!(
                        why = chain(&error),
                        "this process is only a client, and cannot take the member over"
                    );
                    may_take_over = false;
                }
                Err(error) => return Err(error),
            }
            finish_start(report);
        }

        let take_over = async {
            loop {
                sleep(LOCK_POLL_INTERVAL).await;
                match self.on_directory(try_lock).await {
                    Ok(None) => self.access.forget_own_failure(),
                    Err(error) if restarts::lacks_descriptors(&error) => {}
                    Ok(Some(locked)) => {
                        tracing::info!(node = self.options.config.id, "this process takes the member over");
                        return Ok(Some(locked));
                    }
                    Err(error) => return Err(error),
                }
            }
        };
        tokio::select! {
            locked = take_over, if may_take_over => locked,
            never = self.offer_takeover(announcement), if may_take_over => match never {},
            _ = wait_for_ending(&self.ending) => Ok(None),
            never = self.poll_views() => match never {},
        }
    }

    /// Announces this process whenever the member has no leader although the other members accept this process.
    async fn offer_takeover(&self, mut announcement: Option<FileLock>) -> std::convert::Infallible {
        let mut views = self.published.views.subscribe();
        loop {
            if views.borrow_and_update().leader.is_some() {
                announcement = None;
                let _sender_lives = views.changed().await;
                continue;
            }

            sleep(VIEW_POLL_INTERVAL).await;
            if announcement.is_none() && self.is_leaderless() && self.reaches_other_member().await {
                announcement = self.on_directory(|dir, _| Ok(dir.announce_retry())).await.ok().flatten();
            }
        }
    }

    /// Returns once the node of this process has no leader, no other member accepts this process, and another process
    /// has announced itself.
    async fn wait_for_better_process(&self) {
        let mut views = self.published.views.subscribe();
        loop {
            let _sender_lives = views.wait_for(|view| view.leader.is_none()).await.is_ok();
            sleep(VIEW_POLL_INTERVAL).await;

            let is_announced =
                self.on_directory(|dir, _| Ok(dir.is_retry_announced())).await.unwrap_or(false);
            if is_announced && !self.reaches_other_member().await && self.is_leaderless() {
                return tracing::warn!(
                    node = self.options.config.id,
                    "no other member accepts this process, so it leaves the member to another: check its certificate"
                );
            }
        }
    }

    fn is_leaderless(&self) -> bool {
        self.published.views.borrow().leader.is_none()
    }

    async fn reaches_other_member(&self) -> bool {
        self.access.reaches_other_member(&self.options.servers_for_own_machine()).await
    }

    /// Creates the directory and takes its lock. Returns `None` if another process runs the same member on it.
    async fn lock_at_start(&self) -> Result<Option<(Arc<OsLock>, PinnedDirFs)>, StartError> {
        self.on_directory(create_directory).await?;
        let locked = self.on_directory(try_lock).await?;
        if locked.is_none() {
            let cluster = self.cluster;
            self.on_directory(move |dir, options| check_held_by_same_member(dir, options, cluster)).await?;
        }
        Ok(locked)
    }

    /// Runs `work` on a thread that may wait for the disk.
    async fn on_directory<T: Send + 'static>(
        &self,
        work: impl FnOnce(&PinnedDirFs, &NodeOptions) -> Result<T, StartError> + Send + 'static,
    ) -> Result<T, StartError> {
        let dir = self.dir.clone();
        let options = self.options.clone();
        spawn_blocking(move || work(&dir, &options)).await.map_err(open_task_error)?
    }

    /// Publishes what the member in another process knows of the leader and the members.
    async fn poll_views(&self) -> std::convert::Infallible {
        loop {
            match self.access.request(RequestBody::Members).await {
                Ok(ResponseBody::Members(members)) => self.published.set_view(ClusterView::of(*members)),
                Ok(_) | Err(_) => self.published.forget_leader(),
            }
            sleep(VIEW_POLL_INTERVAL).await;
        }
    }

    /// Starts the node on the locked directory.
    async fn start_node(&self, dir: &PinnedDirFs) -> Result<RunningNode, StartError> {
        RunningNode::start_on(dir.clone(), self.options.clone()).await
    }

    /// Sends this process's calls to `node`, for as long as it runs.
    async fn run_node(&self, node: RunningNode, report: &mut StartReport) -> RunEnd {
        let node = Arc::new(node);
        self.clerk.use_node(&node.clerk, node.runtime.handle(), |events| {
            node.link.gateway.open_in_process_connection(events)
        });
        self.clerk.set_local_node_timing(NodeId(self.options.config.id), self.options.server_timing());
        self.access.set_own_part(OwnPart::Runs(Arc::downgrade(&node)));

        let mut views = node.link.signals.views.clone();
        self.published.set_view(views.borrow_and_update().clone());
        finish_start(report);

        let follow_views = async {
            while views.changed().await.is_ok() {
                let view = views.borrow_and_update().clone();
                self.published.set_view(view);
            }
            node.stop_reason().await
        };
        let mut end = RunEnd::Closed;
        let ending = tokio::select! {
            () = self.wait_for_better_process() => {
                end = RunEnd::GaveWay;
                Ending::Close
            }
            _ = follow_views => Ending::Close,
            _ = node.stop_reason() => Ending::Close,
            ending = wait_for_ending(&self.ending) => ending,
        };

        // Also after a stop by itself, the node must release its port before the next start.
        match ending {
            Ending::Close => _ = node.stop().await,
            Ending::Crash => node.stop_abruptly(),
        }
        let reason = node.stop_reason().await;

        // The node may have stopped before the client was attached, and then has not told the client.
        self.clerk.leave_stopped_node();
        reason.map_or(end, RunEnd::Stopped)
    }
}

/// Tells the application that its start has succeeded. Only the first call has an effect.
fn finish_start(report: &mut StartReport) {
    if let Some(report) = report.take() {
        let _gone = report.send(Ok(()));
    }
}

/// Creates the data directory if it is missing, unless its path is probably a mistake.
fn create_directory(dir: &PinnedDirFs, options: &NodeOptions) -> Result<(), StartError> {
    let path = &options.config.dir;
    directory::check_directory(dir, options)?;
    Ok(dir.create_dir_all(path).map_err(|source| OpenError::Io { op: "make", path: path.clone(), source })?)
}

/// Takes the directory's lock, or returns `None` if another process holds it.
fn try_lock(
    dir: &PinnedDirFs,
    options: &NodeOptions,
) -> Result<Option<(Arc<OsLock>, PinnedDirFs)>, StartError> {
    match dir.lock_ahead() {
        Ok(locked) => Ok(Some(locked)),
        Err(LockError::Held { .. }) => Ok(None),
        Err(LockError::Io(source)) => {
            Err(OpenError::Io { op: "lock", path: options.config.dir.clone(), source }.into())
        }
    }
}

/// Fails if the process that holds the directory runs something other than the member of `options`. A directory that is
/// still being created passes.
fn check_held_by_same_member(
    dir: &PinnedDirFs,
    options: &NodeOptions,
    cluster: ClusterId,
) -> Result<(), StartError> {
    let path = &options.config.dir;
    if dir.has_host() {
        return Err(OpenError::InUse { path: path.clone(), pid: lock_holder(path) }.into());
    }

    let Ok(found) = raftmap_storage::read_data_dir_identity(dir, path) else { return Ok(()) };
    let wanted_node = NodeId(options.config.id);
    if found.node != wanted_node {
        return Err(OpenError::WrongIdentity {
            path: path.clone(),
            found_cluster: found.cluster,
            found_node: found.node,
            wanted_cluster: cluster,
            wanted_node,
        }
        .into());
    }

    match &options.config.identity {
        Some(identity) if found.cluster != cluster => Err(StartError::OtherCluster {
            identity: identity.clone(),
            certified: cluster,
            dir: path.clone(),
            log: found.cluster,
        }),
        Some(_) | None => Ok(()),
    }
}
