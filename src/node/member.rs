//! The simplest way to run a cluster: [`Node::start_member`] starts a member, and [`Node::init_cluster`], called once,
//! creates the cluster.
//!
//! Both take everything from one list of the members, which is the same on every machine. They are only a convenience,
//! and add no rule of their own. The member runs with [`NodeOptions::join`], so it never creates a cluster by itself,
//! and [`admin::init`] creates the cluster.

use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use raftmap_net::listen::all_interfaces;

use crate::admin::{self, InitError, Initialized};
use crate::errors::{OptionsError, StartError};
use crate::{Address, ConnectOptions, Node, NodeConfig, NodeOptions};

impl Node {
    /// Runs member `id` of a cluster, with its data in `dir`. Returns once the node runs, which may be before the cluster serves:
    /// see [`wait_serving`](Self::wait_serving).
    ///
    /// `members` has the id and the `host:port` of each member, this one included, and `secret` is the directory that
    /// `raftmap cert new-cluster` or [`new_cluster`](crate::net::identity::new_cluster) has made. Both are the same on every machine.
    /// The node looks for new files in `secret` every ten seconds, so a rotation needs no restart.
    ///
    /// Make the same call at every start. With an empty directory the node joins the cluster of the others, which is also how a
    /// member is added or a lost disk is replaced. If there is no cluster yet, it waits for [`init_cluster`](Self::init_cluster).
    ///
    /// A host name in `members` may resolve to several addresses, both IPv4 and IPv6.
    ///
    /// Taking a member off the list does not remove it from the cluster. If the cluster has a voter that the list lacks, the node
    /// reports that voter in its log, in `raftmap status`, in the metric `unlisted_voter`, and in `NodeReport::list_mismatches`.
    ///
    /// If the member's own address is an IP address or `localhost`, the node listens there. If it is another name, or the
    /// list has both IPv4 and IPv6 addresses, the node listens on that port of all interfaces. For another
    /// [listen address](NodeOptions::listen), as behind a NAT, or for other settings, pass [`NodeOptions::for_member`] to
    /// [`start`](Self::start).
    ///
    /// ```
    /// # #[tokio::main] async fn main() -> raftmap::Result<()> { let dir = tempfile::tempdir()?; let dir = dir.path();
    /// use raftmap::Node;
    ///
    /// let secret = dir.join("secret");
    /// raftmap::net::identity::new_cluster(&secret)?;
    /// let members = raftmap::free_addresses(2)?; // or [(1, "db-1:7001"), (2, "db-2:7001")]
    /// let first = Node::start_member(dir.join("1"), 1, members.clone(), &secret).await?;
    /// let second = Node::start_member(dir.join("2"), 2, members, &secret).await?; // on another machine
    ///
    /// let minute = std::time::Duration::from_secs(60);
    /// first.init_cluster(minute).await?; // once
    /// second.wait_serving(minute).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`StartError::Options`] if the list of members is invalid or lacks `id`; nothing is touched then. Otherwise as
    /// [`start`](Self::start).
    pub fn start_member(
        dir: impl Into<PathBuf>,
        id: u64,
        members: impl IntoIterator<Item = (u64, impl Display)>,
        secret: impl Into<PathBuf>,
    ) -> impl Future<Output = Result<Self, StartError>> {
        // Parse the list before the future is polled, so that the future does not hold `members`.
        let start = NodeOptions::for_member(dir, id, members, secret).map(Self::start);
        async move { start?.await }
    }

    /// Creates the cluster of the members that this node was [started with](Self::start_member), and returns once the
    /// cluster serves. Call it on any one of those members. All of them must be running within `timeout`.
    ///
    /// For a node from [`start`](Self::start), the members are its [peers](NodeConfig::peers). A node that lists no other
    /// node becomes a cluster of one.
    ///
    /// The call also founds a [restored](crate::restore) cluster.
    ///
    /// An existing cluster is left unchanged, so the call may be repeated. Still, do not make it at every start: if all members
    /// ever start without their volumes, it would begin a second, empty cluster.
    ///
    /// # Errors
    /// As [`admin::init`]. [`InitError::Members`]: this is a private map, or the node knows the others only
    /// by their [addresses](NodeOptions::join).
    pub async fn init_cluster(&self, timeout: Duration) -> Result<Initialized, InitError> {
        if self.is_forked() {
            return Err(InitError::Refused(crate::Error::Forked.to_string()));
        }
        let no_list = || InitError::Members(NO_LIST_OF_MEMBERS.into());
        let options = self.options().ok_or_else(no_list)?;
        let members = options.members_for_init().ok_or_else(no_list)?;

        let own = [(options.config.id, options.address_on_own_machine())];
        let connect = ConnectOptions { identity: options.config.identity };
        admin::init_beside(&members, own.into(), &connect, timeout, |_| {}).await
    }
}

/// The error message for `init_cluster` on a map that was not started with a list of members.
pub(crate) const NO_LIST_OF_MEMBERS: &str =
    "this map has no list of members: start it with `start_member`, or pass the list to `admin::init`";

impl NodeOptions {
    /// Returns the options with which [`Node::start_member`] starts its node, so that further settings can be added.
    ///
    /// ```
    /// let members = [(1, "db-1:7001"), (2, "db-2:7001"), (3, "db-3:7001")];
    /// let options = raftmap::NodeOptions::for_member("data/2", 2, members, "secret")?.memory(512 << 20);
    /// # Ok::<(), raftmap::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`join_members`](Self::join_members).
    pub fn for_member(
        dir: impl Into<PathBuf>,
        id: u64,
        members: impl IntoIterator<Item = (u64, impl Display)>,
        secret: impl Into<PathBuf>,
    ) -> Result<Self, OptionsError> {
        let list = MemberList::parse(id, members)?;
        let mut config = NodeConfig::new(id, dir, list.listen_address());
        config.identity = Some(secret.into());
        Ok(list.add_to(Self::of(config)))
    }

    /// Joins a cluster like [`join`](Self::join), given the list that [`Node::start_member`] takes: the id and the
    /// `host:port` of each member. The node advertises its own entry and reloads its identity by itself, and
    /// [`Node::init_cluster`] can create the cluster.
    ///
    /// ```
    /// use raftmap::{NodeConfig, NodeOptions};
    ///
    /// let mut config = NodeConfig::new(2, "data/2", "0.0.0.0:7001".parse()?);
    /// config.identity = Some("secret".into());
    /// let members = [(1, "203.0.113.1:7001"), (2, "203.0.113.2:7001"), (3, "203.0.113.3:7001")];
    /// let options = NodeOptions::of(config).join_members(members)?.memory(512 << 20);
    /// # Ok::<(), raftmap::Error>(())
    /// ```
    ///
    /// # Errors
    /// An address cannot be dialled, an id or an address is listed twice, or this node's id is missing.
    pub fn join_members(
        self,
        members: impl IntoIterator<Item = (u64, impl Display)>,
    ) -> Result<Self, OptionsError> {
        let list = MemberList::parse(self.config.id, members)?;
        Ok(list.add_to(self))
    }
}

/// A validated list of members.
struct MemberList {
    /// The id and the address of each member, including the node that is about to start.
    members: Vec<(u64, Address)>,
    /// The address of the node that is about to start.
    own_address: Address,
}

impl MemberList {
    /// Parses and validates `entries`, which must include the node `own_id`.
    fn parse(
        own_id: u64,
        entries: impl IntoIterator<Item = (u64, impl Display)>,
    ) -> Result<Self, OptionsError> {
        let mut members = Vec::new();
        for (id, text) in entries {
            members.push((id, parse_member_address(id, &text.to_string())?));
        }
        admin::check_member_list(&members).map_err(|why| OptionsError::Members { why })?;

        let Some((_, own_address)) = members.iter().find(|(id, _)| *id == own_id) else {
            let ids = Vec::from_iter(members.iter().map(|(id, _)| id));
            let why = format!(
                "this node's id {own_id} is not among {ids:?}: correct the id, or list this node too"
            );
            return Err(OptionsError::Members { why });
        };
        Ok(Self { own_address: own_address.clone(), members })
    }

    /// Returns the address that the node listens on.
    fn listen_address(&self) -> SocketAddr {
        let port = self.own_address.port();
        let sockets = || self.members.iter().filter_map(|(_, address)| address.socket());

        // A node dials from its listening socket, which must therefore have the address families of all members.
        let has_both_families =
            sockets().any(|socket| socket.is_ipv4()) && sockets().any(|socket| socket.is_ipv6());
        match self.own_address.socket() {
            _ if has_both_families => all_interfaces(port),
            Some(socket) => socket,
            None if self.own_address.is_loopback() => (Ipv4Addr::LOCALHOST, port).into(),
            // Resolving the name would not tell where to listen: it may not resolve yet, and many machines resolve
            // their own name to loopback.
            None => all_interfaces(port),
        }
    }

    /// Returns `options` set to join the listed members, and to advertise the node's own entry.
    fn add_to(self, options: NodeOptions) -> NodeOptions {
        let addresses = self.members.iter().map(|(_, address)| address.clone());
        let mut options = options.join(addresses).advertise(self.own_address);
        options.listed_members = self.members;
        options
    }
}

/// Parses the address of the member `id`. Refuses a wildcard such as `0.0.0.0`, which other members cannot dial.
fn parse_member_address(id: u64, text: &str) -> Result<Address, OptionsError> {
    let invalid = |why: &dyn Display| OptionsError::Members { why: format!("node {id} has {text:?}: {why}") };
    let address: Address = text.parse().map_err(|error| invalid(&error))?;
    if address.socket().is_some_and(|socket| socket.ip().is_unspecified()) {
        return Err(invalid(
            &"that is a listen address; list the one at which the other members reach the node",
        ));
    }
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(id: u64, members: &[(u64, &str)]) -> Result<NodeOptions, OptionsError> {
        NodeOptions::for_member("data", id, members.iter().copied(), "secret")
    }

    #[test]
    fn a_member_listens_on_its_own_ip_address_or_on_all_interfaces_for_a_name() {
        let members = [(1, "10.0.0.1:7001"), (3, "localhost:7003"), (4, "db-4:7004")];
        let listen = |id| options(id, &members).unwrap().config.listen;
        assert_eq!([1, 3].map(|id| listen(id).to_string()), ["10.0.0.1:7001", "127.0.0.1:7003"]);
        assert_eq!(options(2, &[(2, "[fd00::2]:7002")]).unwrap().config.listen.to_string(), "[fd00::2]:7002");
        let mixed = [(1, "10.0.0.1:7001"), (2, "[fd00::2]:7002")];
        assert_eq!(options(1, &mixed).unwrap().config.listen, all_interfaces(7001));
        assert_eq!((listen(4).ip().is_unspecified(), listen(4).port()), (true, 7004));
        assert_eq!(options(4, &members).unwrap().advertised_address().as_str(), "db-4:7004");
    }

    #[test]
    fn a_member_never_bootstraps_by_itself_even_if_it_is_the_only_one() {
        assert!(!options(1, &[(1, "localhost:1")]).unwrap().standalone().bootstraps_alone());
    }

    #[test]
    fn an_invalid_list_of_members_is_refused_with_the_entry_at_fault() {
        let check = |members: &[(u64, &str)], expected: &str| {
            let message = options(1, members).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        };
        check(&[], "0 members are listed");
        check(&[(2, "b:1"), (3, "c:1")], "id 1 is not among [2, 3]");
        check(&[(1, "a:1"), (1, "b:1")], "node 1 is listed twice");
        check(&[(1, "a:1"), (2, "a:1")], "nodes 1 and 2 have the same address");
        check(&[(1, "a:1"), (0, "b:1")], "ids begin at 1");
        check(&[(1, "a:1"), (2, "b")], "node 2 has \"b\": no port");
        check(&[(1, "0.0.0.0:1")], "listen address");
    }
}
