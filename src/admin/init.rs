//! `init`: bootstraps a cluster on nodes with empty data directories, or founds a restored one.
//!
//! A member never creates a cluster by itself, so that it cannot create a second cluster after losing its data. It
//! waits until `init` is called with the list of initial members. `init` repeats these steps until the cluster serves
//! or its time is up:
//!
//! 1. It asks every listed node how far it is on its way into a cluster.
//! 2. [`init_plan`] derives the next step from the answers.
//! 3. If all nodes are empty, [`init_addresses`] checks the addresses that they were configured with. The node with the
//!    lowest id is then asked to bootstrap. That node starts as the only voter, and adds the others. If some nodes
//!    were restored, [`init_restored`](super::init_restored) chooses that node instead.
//! 4. If a cluster exists, `init` tries a read, and returns if the read succeeds.
//!
//! Every step starts from a fresh poll, which is why a call may be repeated or cancelled. This module does the I/O, and
//! the modules above make the decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use raftmap_process::error::{apply, debug_with_message};
use raftmap_process::runtime::{Boxed, boxed};
use tokio::time::Instant;

use super::init_addresses::{self, ReportedAddresses};
use super::init_plan::{self, InitStep, InspectedNode};
use super::init_restored::RestorePlan;
use super::init_routes::{InitRoutes, Routed};
use crate::clerk::connection::link::Connector;
use crate::clerk::error::{Error, chain};
use crate::clerk::{Clerk, ConnectError, ConnectOptions};
use crate::wire::addresses::NodeAddresses;
use crate::wire::client::{RequestBody, ResponseBody};
use crate::wire::cluster::{
    ClusterInfo, ClusterInitRequest, ClusterUuid, InitialMember, RestoredCopyRequest,
};
use crate::wire::members::{Address, MEMBERS_MAX};
use crate::wire::protocol::OTHER_PROTOCOL;
use crate::wire::roster::RosterReport;

/// How long a node may take to respond to one request at first. See [`request_timeout_after`].
const INIT_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest that a node is given to respond to one request.
const INIT_REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(16);

/// A request may take one part in this many of the time that the call has waited so far.
const WAITED_PER_REQUEST_TIMEOUT: u32 = 4;

/// How long a node may take to respond to the bootstrap request. This is longer than for other requests, because only
/// that response shows that this call created the cluster.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member of the old cluster has to show that it still runs, before a restored cluster takes its place.
const OLD_MEMBER_TIMEOUT: Duration = Duration::from_secs(4);

/// The pause between two polls of the nodes.
const INIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The result of [`init`]: a cluster that serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Initialized {
    /// The cluster id.
    pub cluster_id: ClusterUuid,
    /// True if a node confirmed that this call bootstrapped the cluster. False if the cluster already existed.
    pub created: bool,
}

/// Why [`init`] failed.
#[apply(debug_with_message)]
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum InitError {
    /// The list of members is invalid. Nothing was sent.
    #[error("{0}")]
    Members(String),
    /// There is no certificate to connect with, or it cannot be used. Nothing was sent.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The nodes cannot form one cluster in their present state. Fix what the message names.
    #[error("init is refused: {0}")]
    Refused(String),
    /// Not every node was ready in time, and this call changed nothing. Call again.
    #[error("no cluster was bootstrapped: {0}")]
    NotReady(String),
    /// A cluster was or may have been bootstrapped, and did not serve in time. The nodes continue; call again to wait
    /// for them.
    #[error("the cluster does not serve yet: {waits_for}; run init again to keep waiting")]
    Unfinished {
        /// A description of what is still missing.
        waits_for: String,
    },
}

/// Bootstraps a cluster with these initial members, and returns once it serves. All of them must be running, whether
/// with [peers](crate::NodeConfig::peers), with [join addresses](crate::NodeOptions::join) or alone. The
/// [limits](crate::NodeConfig::limits) of the member with the lowest id become the cluster's. Needs the certificate of a
/// member or of an operator.
///
/// A cluster is bootstrapped only if all of the following hold:
///
/// - Every listed node responds with its listed id, both at its listed address and at the address that it advertises.
///   A node of this machine that does not, as behind a NAT, must have been found there by another listed node.
/// - Any two listed nodes listen in a common address family.
/// - Every listed node is empty, and has heard of no cluster.
/// - A node answers at each peer or join address of the listed nodes. The list includes the lowest id among those that wait.
///
/// If a listed node was [restored](crate::restore), the cluster begins with its data and its limits. Of several such nodes, the one
/// with the newest sources is chosen. The last two conditions are then replaced by these:
///
/// - Every listed node is empty or restored, and all sources are of one cluster.
/// - Neither a cluster nor an unlisted restored node answers at the nodes' peer or join addresses, or at the addresses of the
///   sources' members. Each peer or join address of the chosen node answers.
///
/// An existing cluster is left unchanged. The call may therefore be repeated, run concurrently, or cancelled.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> { let dir = tempfile::tempdir()?;
/// use raftmap::{Address, ConnectOptions, Node, NodeConfig, NodeOptions, admin};
///
/// let addresses = raftmap::free_addresses(3)?;
/// let members: Vec<(u64, Address)> = addresses.iter().map(|(id, address)| (*id, (*address).into())).collect();
/// let mut nodes = Vec::new();
/// for (id, address) in addresses {
///     let config = NodeConfig::new(id, dir.path().join(id.to_string()), address);
///     let all = members.iter().map(|(_, address)| address.clone());
///     nodes.push(Node::start(NodeOptions::of(config).join(all)).await?);
/// }
/// let timeout = std::time::Duration::from_secs(60);
/// let cluster = admin::init(&members, &ConnectOptions::default(), timeout).await?;
/// let again = admin::init(&members, &ConnectOptions::default(), timeout).await?;
/// assert_eq!((again.cluster_id, again.created), (cluster.cluster_id, false));
/// # Ok(()) }
/// ```
///
/// # Errors
/// See [`InitError`].
pub async fn init(
    members: &[(u64, Address)],
    options: &ConnectOptions,
    timeout: Duration,
) -> Result<Initialized, InitError> {
    init_with_progress(members, options, timeout, |_| {}).await
}

/// Bootstraps a cluster as [`init`] does. After each poll of the nodes, calls `progress` with a description of what the
/// call is waiting for.
///
/// # Errors
/// See [`InitError`].
pub async fn init_with_progress(
    members: &[(u64, Address)],
    options: &ConnectOptions,
    timeout: Duration,
    progress: impl FnMut(&str),
) -> Result<Initialized, InitError> {
    init_beside(members, BTreeMap::new(), options, timeout, progress).await
}

/// Bootstraps a cluster as [`init_with_progress`] does. `on_this_machine` has the addresses at which this machine reaches
/// the members that it runs itself, by node id.
///
/// # Errors
/// See [`InitError`].
pub async fn init_beside(
    members: &[(u64, Address)],
    on_this_machine: BTreeMap<u64, SocketAddr>,
    options: &ConnectOptions,
    timeout: Duration,
    mut progress: impl FnMut(&str),
) -> Result<Initialized, InitError> {
    check_member_list(members).map_err(InitError::Members)?;

    // Fail early if the certificate is unusable. The polls would report that as nodes that do not answer.
    let addresses: Vec<Address> = members.iter().map(|(_, address)| address.clone()).collect();
    let connector = Connector::new(options.new_endpoint(&addresses)?);

    let mut run = ClusterInitRun {
        options,
        routes: InitRoutes::new(connector, on_this_machine),
        detours: BTreeMap::new(),
        request_timeout: INIT_REQUEST_TIMEOUT,
        created: false,
        has_begun: false,
        waits_for: "not every node has answered".into(),
    };
    let began = Instant::now();
    let deadline = began.checked_add(timeout);
    let steps = async {
        loop {
            if let Some(cluster_id) = run.poll_boxed(members).await? {
                return Ok(cluster_id);
            }
            progress(&run.waits_for);
            tokio::time::sleep(INIT_POLL_INTERVAL).await;
            run.request_timeout = request_timeout_after(began.elapsed());
        }
    };

    // A timeout too large to add to the clock means no timeout.
    let ended = match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, steps).await.ok(),
        None => Some(steps.await),
    };

    match ended {
        Some(result) => result.map(|cluster_id| Initialized { cluster_id, created: run.created }),
        None if run.has_begun => Err(InitError::Unfinished { waits_for: run.waits_for }),
        None => Err(InitError::NotReady(run.waits_for)),
    }
}

/// Returns how long a node may take to respond once the call has `waited`.
///
/// Each request needs a new connection. A short timeout soon notices a node that has just started, but on an overloaded machine
/// no handshake would ever finish within it. So the timeout grows.
fn request_timeout_after(waited: Duration) -> Duration {
    (waited / WAITED_PER_REQUEST_TIMEOUT).clamp(INIT_REQUEST_TIMEOUT, INIT_REQUEST_TIMEOUT_MAX)
}

/// Checks the number of members, and that each member has its own id and its own address. The error says what is wrong.
pub(crate) fn check_member_list(members: &[(u64, Address)]) -> Result<(), String> {
    if !(1..=MEMBERS_MAX).contains(&members.len()) {
        return Err(format!("{} members are listed: a cluster has 1 to {MEMBERS_MAX}", members.len()));
    }

    for (position, (id, address)) in members.iter().enumerate() {
        if *id == 0 {
            return Err("node 0 is listed: node ids begin at 1".into());
        }

        for (other, other_address) in members.iter().take(position) {
            if other == id {
                return Err(format!("node {id} is listed twice"));
            }
            if other_address == address {
                return Err(format!("nodes {other} and {id} have the same address {address}"));
            }
        }
    }

    Ok(())
}

/// The state of one call of [`init`].
struct ClusterInitRun<'a> {
    options: &'a ConnectOptions,
    routes: InitRoutes,
    /// For each listed address that was silent in the latest poll, the address of this machine at which its node answered.
    detours: BTreeMap<Address, Address>,
    /// How long a node may take to respond to one request of the next poll.
    request_timeout: Duration,
    /// Whether a node has confirmed that this call bootstrapped the cluster.
    created: bool,
    /// Whether a cluster was seen, or a request to bootstrap one was sent. This decides which error a timeout gives.
    has_begun: bool,
    /// What the call is waiting for, in words for the progress callback and for the error after a timeout.
    waits_for: String,
}

impl ClusterInitRun<'_> {
    /// Keeps a poll from being compiled again in the caller's crate.
    #[inline(never)]
    fn poll_boxed<'a>(
        &'a mut self,
        members: &'a [(u64, Address)],
    ) -> Boxed<'a, Result<Option<ClusterUuid>, InitError>> {
        boxed(self.poll_and_advance(members))
    }

    /// Polls all nodes and takes the next step. Returns the cluster id once the cluster serves.
    async fn poll_and_advance(
        &mut self,
        members: &[(u64, Address)],
    ) -> Result<Option<ClusterUuid>, InitError> {
        let nodes = self.request_cluster_infos(members).await?;
        match init_plan::next_init_step(&nodes)? {
            InitStep::Bootstrap(init) => self.bootstrap(init).await?,
            InitStep::Restore(plan) => self.found_restored(plan).await?,
            InitStep::AwaitRead(cluster_id, addresses) => {
                self.has_begun = true;
                self.waits_for = format!(
                    "waiting for cluster {cluster_id} to have a quorum (if a majority of its data directories is lost, see `raftmap::restore`)"
                );

                if self.is_serving(cluster_id, &addresses, members.len()).await? {
                    return Ok(Some(cluster_id));
                }
            }
            InitStep::AwaitCluster(what) => {
                self.has_begun = true;
                self.waits_for = format!("waiting for {what}");
            }
            InitStep::AwaitNodes(why) => self.waits_for = why,
        }

        Ok(None)
    }

    /// Returns whether the cluster with this id serves at `addresses`. `listed` is the number of initial members.
    async fn is_serving(
        &mut self,
        cluster_id: ClusterUuid,
        addresses: &[Address],
        listed: usize,
    ) -> Result<bool, InitError> {
        let addresses = Vec::from_iter(addresses.iter().map(|address| self.route_to(address).clone()));
        let clerk =
            Clerk::connect_pinned(&addresses, self.options, cluster_id)?.with_deadline(self.request_timeout);
        if let Err(error) = clerk.read_index().await {
            if let Error::NotReady { why } = error {
                self.waits_for = why;
            }
            return Ok(false);
        }

        // During the joint consensus that promotes the others, a new cluster still depends on its first member.
        let Ok(members) = clerk.members().await else { return Ok(false) };
        let depends_on_first_member = members.voters() == 1 && listed > 1 && self.created;
        Ok(!depends_on_first_member)
    }

    /// Asks the member with the lowest id to bootstrap the cluster, if the addresses are right.
    async fn bootstrap(&mut self, init: ClusterInitRequest) -> Result<(), InitError> {
        let Some(reported) = self.request_all_addresses(&init).await? else { return Ok(()) };
        let unlisted = init_addresses::unlisted_addresses_to_dial(&init, &reported);
        let found = self.find_nodes_at(unlisted, INIT_REQUEST_TIMEOUT).await?;
        if let Some(why) = init_addresses::check_reported_addresses(&init, &reported, &found)? {
            self.waits_for = why;
            return Ok(());
        }

        let Some(first) = init.members.first().cloned() else { return Ok(()) };
        self.created |= self.send_decision(&first, "bootstrap", RequestBody::Init(init)).await?;
        Ok(())
    }

    /// Sends the requests of `plan`, if the addresses are right.
    async fn found_restored(&mut self, plan: RestorePlan) -> Result<(), InitError> {
        let Some(reported) = self.request_all_addresses(&plan.init).await? else { return Ok(()) };
        let timeout = self.request_timeout.max(OLD_MEMBER_TIMEOUT);
        let found = self.find_nodes_at(plan.addresses_to_dial(&reported), timeout).await?;
        if let Some(why) = plan.check_addresses(&reported, &found)? {
            self.waits_for = why;
            return Ok(());
        }

        for (member, request) in plan.requests {
            let founds = matches!(request, RestoredCopyRequest::Found(_));
            let action =
                if founds { "found the restored cluster" } else { "set its copy aside and start again" };
            let is_granted = self.send_decision(&member, action, RequestBody::InitRestored(request)).await?;
            self.created |= founds && is_granted;
        }
        Ok(())
    }

    /// Sends `member` the `request` to take an `action`, and returns whether it has confirmed that. Fails only if the client
    /// is not allowed to ask. After any other failure, the next poll shows what happened.
    async fn send_decision(
        &mut self,
        member: &InitialMember,
        action: &str,
        request: RequestBody,
    ) -> Result<bool, InitError> {
        self.has_begun = true;
        self.waits_for = format!("waiting for node {} to {action}", member.incarnation.id);

        match self.routes.request(self.route_to(&member.address), BOOTSTRAP_TIMEOUT, request).await {
            Some(Ok(_granted)) => return Ok(true),
            Some(Err(error @ Error::NotAllowed)) => return Err(InitError::Refused(chain(&error))),
            // A concurrent call may have bootstrapped first: the next poll shows that.
            Some(Err(error)) => self.waits_for = format!("{} ({})", self.waits_for, chain(&error)),
            None => {}
        }

        Ok(false)
    }

    /// Returns the address at which the node that is listed at `listed` has answered.
    fn route_to<'a>(&'a self, listed: &'a Address) -> &'a Address {
        self.detours.get(listed).unwrap_or(listed)
    }

    /// Asks all listed nodes at once which cluster they belong to, and returns the answers by node id.
    async fn request_cluster_infos(
        &mut self,
        members: &[(u64, Address)],
    ) -> Result<BTreeMap<u64, InspectedNode>, InitError> {
        let mut asking = tokio::task::JoinSet::new();
        for (id, address) in members.iter().cloned() {
            let routes = self.routes.clone();
            let timeout = self.request_timeout;
            asking.spawn(async move { (id, routes.find_node(id, &address, timeout).await, address) });
        }

        let mut nodes = BTreeMap::new();
        self.detours.clear();
        for (id, Routed { via, answer }, address) in asking.join_all().await {
            let info = match answer {
                Some(Ok(ResponseBody::ClusterInfo(info))) => Ok(info),
                Some(Ok(_)) => Err("its response does not fit the request".into()),
                Some(Err(Error::Unreachable { why, .. })) => Err(why),
                Some(Err(Error::NoAnswer { .. })) => Err("is it up, and does UDP pass?".into()),
                Some(Err(error)) => Err(chain(&error)),
                None => Err("the name is not resolved".into()),
            };

            if via != address {
                self.detours.insert(address.clone(), via);
            }
            nodes.insert(id, (address, info));
        }
        Ok(nodes)
    }

    /// Asks each member which addresses it was configured with, and checks that the members can reach each other. Returns
    /// `None` if the call must wait, and notes for what.
    async fn request_all_addresses(
        &mut self,
        init: &ClusterInitRequest,
    ) -> Result<Option<ReportedAddresses>, InitError> {
        let mut reported = ReportedAddresses::new();
        let mut rosters = BTreeMap::new();
        for member in &init.members {
            let id = member.incarnation.id.0;
            let Some((addresses, roster)) = self.request_addresses(self.route_to(&member.address)).await
            else {
                self.waits_for = format!("node {id} does not answer at {}", member.address);
                return Ok(None);
            };
            reported.insert(id, addresses);
            rosters.insert(id, roster);
        }

        init_addresses::check_families(&rosters)?;
        init_addresses::add_confirmations(&mut reported, &rosters);
        for member in init.members.iter().filter(|member| self.detours.contains_key(&member.address)) {
            if let Some(why) = init_addresses::check_silent_address(init, member, &reported) {
                self.waits_for = why;
                return Ok(None);
            }
        }
        Ok(Some(reported))
    }

    /// Asks the nodes at all `addresses` at once for their clusters, and returns the answers that arrive within `timeout`.
    /// Fails if a node has another protocol, because it may be a member of a cluster that still works.
    async fn find_nodes_at(
        &self,
        addresses: BTreeSet<Address>,
        timeout: Duration,
    ) -> Result<BTreeMap<Address, ClusterInfo>, InitError> {
        let mut asking = tokio::task::JoinSet::new();
        for address in addresses {
            let routes = self.routes.clone();
            asking.spawn(async move {
                match routes.request(&address, timeout, RequestBody::ClusterInfo).await {
                    Some(Ok(ResponseBody::ClusterInfo(info))) => Some(Ok((address, info))),
                    Some(Err(Error::Unreachable { why, .. })) if why.contains(OTHER_PROTOCOL) => {
                        Some(Err(InitError::Refused(format!(
                            "the node at {address} has another release, and may belong to a cluster: stop it, or give \
                             the new cluster a secret of its own"
                        ))))
                    }
                    Some(_) | None => None,
                }
            });
        }

        asking.join_all().await.into_iter().flatten().collect()
    }

    /// Asks `node` for the addresses that it was configured with, and whom it reaches. Returns `None` without an answer.
    async fn request_addresses(&self, node: &Address) -> Option<(NodeAddresses, RosterReport)> {
        let request = |body| self.routes.request(node, self.request_timeout, body);
        let Ok(ResponseBody::Report(report)) = request(RequestBody::Report).await? else { return None };
        let Ok(ResponseBody::Addresses(addresses)) = request(RequestBody::Addresses).await? else {
            return None;
        };
        Some((*addresses, report.roster))
    }
}
