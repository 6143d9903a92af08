//! The client of a shared map, and the calls by which `hosting/sharing` connects it to one host after another. Also the
//! client of a shared member, for `hosting/shared_member`.
//!
//! When the host of a [shared map](crate::hosting::sharing) exits, a guest takes over. Each process keeps the same
//! client throughout, so its calls wait for the next host instead of failing.

use std::sync::Arc;
use std::time::Duration;

use raftmap_process::runtime::boxed;
use raftmap_storage::types::NodeId;
use tokio::runtime::Handle;

use super::connection::driver::Connection;
use super::connection::link::{Connector, LocalServer, ServerLink};
use super::connection::shelf::Loan;
use super::connection::shortcuts::{HostShortcuts, ShortcutGuard};
use super::connection::view::ViewCell;
use super::deadline::DeadlineCountdown;
use super::error::{Error, Result};
use super::machine::{ServerAddress, ServerId};
use super::{Clerk, ConnectionEventForwarder};
use crate::wire::client::{RequestBody, ResponseBody};
use crate::wire::members::Address;

/// How often a guest that needs a view asks one host, and how long it waits for each answer.
const VIEW_ATTEMPTS: u32 = 4;
const VIEW_PATIENCE: Duration = Duration::from_secs(2);

impl Clerk {
    /// Creates the client of a shared map. Its calls wait until it has a host.
    pub(crate) fn for_shared_map() -> Self {
        let clerk = Self::for_private_map(Connector::offline());
        clerk.shared.apply_input(|state, _| state.machine.make_guest());
        clerk.flush_local_batches_on(&Handle::current());
        Self { is_shared: true, ..clerk }
    }

    /// Creates the client of the shared member `id`. The first of `servers` is where this machine reaches that member.
    pub(crate) fn for_shared_member(id: NodeId, servers: Vec<Address>, connector: Connector) -> Self {
        let clerk = Self::new(servers.into_iter().map(ServerAddress::Remote).collect(), connector);
        clerk.shared.apply_input(|state, _| state.machine.share_member(id));
        Self { shares_member: true, ..clerk }
    }

    /// Makes a node that this process has started the client's first server. `own_client` is that node's own client,
    /// `runtime` is the node's runtime, and `connect` creates the link to the node.
    pub(crate) fn use_node(
        &self,
        own_client: &Self,
        runtime: &Handle,
        connect: impl FnOnce(ConnectionEventForwarder) -> Arc<dyn LocalServer>,
    ) {
        self.shared.use_node_of(&own_client.shared);
        self.flush_local_batches_on(runtime);
        self.shared.attach_local_node(connect);
    }

    /// Ends the use of a node that has stopped, if the client has not noticed the stop by itself.
    pub(crate) fn leave_stopped_node(&self) {
        self.shared.apply_input(|state, now| {
            if let Some(Some(Connection { link: ServerLink::Local(_), generation })) = state.links.first() {
                state.on_link_lost(now, ServerId(0), Some(*generation));
            }
        });
    }

    /// Sends all further requests over `link`, to a host in another process. The caller must pass that connection's
    /// responses, and its end, to the returned forwarder.
    pub(crate) fn attach_host(&self, link: Arc<dyn LocalServer>) -> ConnectionEventForwarder {
        self.shared.attach_local_node(|_| link)
    }

    /// Lets callers use the shortcuts to the host that is about to be attached, until the guard is dropped.
    pub(crate) fn use_shortcuts(&self, host: Arc<dyn HostShortcuts>) -> ShortcutGuard {
        ShortcutGuard::new(Arc::clone(&self.shared), host)
    }

    /// Returns the cell into which a guest's connection puts its host's view.
    pub(crate) fn view_cell(&self) -> Arc<ViewCell> {
        self.shared.lent_map_reader.view.get_or_init(Arc::default).clone()
    }

    /// Returns a loan of the newest state, for which a guest asks its host for a view. Such a loan outlives the host. Returns
    /// `None` if the map is not shared, or its host gives no view.
    pub(super) async fn loan_from_view(&self) -> Result<Option<Arc<Loan>>> {
        let newest = || self.read_from_lent_map(self.reads, |loan| Some(loan.clone()));
        let (countdown, mut refusals) = (DeadlineCountdown::start(self.deadline), 0);
        while self.is_shared && refusals < VIEW_ATTEMPTS {
            let hosts = self.host_count();
            if let Some(host) = self.shared.shortcuts.host() {
                let Some(answer) = host.ask_for_view() else { break };
                // The caller may be polled outside any runtime, so a task of the client's runtime has the timer.
                let patience = countdown.remaining().min(VIEW_PATIENCE);
                let wait = async move { tokio::time::timeout(patience, answer).await };
                let _has_ended = self.shared.runtime.spawn(boxed(wait)).await;
            }
            if let Some(loan) = newest() {
                return Ok(Some(loan));
            }

            // This waits for a host that is applying writes, or for the next host.
            self.with_deadline(countdown.remaining()).read_index().await.map_err(|error| match error {
                Error::NoAnswer { .. } => Error::NoAnswer { deadline: self.deadline },
                other => other,
            })?;
            if let Some(loan) = newest() {
                return Ok(Some(loan));
            }
            refusals += u32::from(self.host_count() == hosts);
        }
        Ok(None)
    }

    /// Returns how many reads of this guest have needed no request. For tests and benchmarks.
    #[doc(hidden)]
    pub fn view_reads(&self) -> u64 {
        self.shared.lent_map_reader.view.get().map_or(0, |view| view.reads.sum())
    }

    /// Sends all further requests to the node that this process has started as the new host. The arguments are
    /// those of [`use_node`](Self::use_node).
    pub(crate) fn become_host(
        &self,
        own_client: &Self,
        runtime: &Handle,
        connect: impl FnOnce(ConnectionEventForwarder) -> Arc<dyn LocalServer>,
    ) {
        self.use_node(own_client, runtime, connect);
        self.shared.apply_input(|state, now| state.machine.make_host(now));
    }

    /// Fails all calls with [`Error::NotReady`](crate::Error::NotReady) and the reason `why`, until a host is attached.
    pub(crate) fn fail_calls_without_host(&self, why: String) {
        self.shared.apply_input(|state, now| state.machine.on_host_overdue(now, why));
    }

    /// Makes `why` the message of the calls that time out before the next host is attached.
    pub(crate) fn explain_wait_for_host(&self, why: String) {
        self.shared.apply_input(|state, _| state.machine.on_host_barred(why));
    }

    /// Sends a request about the node to the current host.
    pub(crate) async fn ask_host(&self, body: RequestBody) -> Result<ResponseBody> {
        self.run_node_call(body).await
    }

    /// Returns the number of hosts that this client has had so far, including the current one. Returns 0 if the map is
    /// not shared.
    pub(super) fn host_count(&self) -> u64 {
        // `last_generation` counts the client's connections. This client connects once to each host, and to nothing
        // else.
        if self.is_shared { self.shared.apply_input(|state, _| state.last_generation) } else { 0 }
    }

    /// Returns whether this is the client of a shared map.
    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared
    }
}
