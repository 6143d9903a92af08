//! The flags that name a cluster (`--servers`, `--identity`, `--cluster-id`, `--timeout`), and the connections made
//! from them.
//!
//! Most commands call [`ClusterConnectionArgs::connect`] for a `Clerk`, the library's client, which finds the leader by
//! itself. Commands that ask each node separately call [`ClusterConnectionArgs::addresses`].
//!
//! An *identity* is the directory with the client's certificate. Every cluster has a random *cluster id*, and
//! `--cluster-id` *pins* it: a server with another id is refused.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raftmap::cluster::ClusterUuid;
use raftmap::net::identity::{self, Rights};
use raftmap::{Address, Clerk, ConnectOptions, admin};

use crate::cli::args::commas::{CommaList, comma_list_parser};
use crate::cli::args::members::parse_server_address;
use crate::cli::args::{duration, standalone};
use crate::cli::exit::{CliFailure, chain};

/// How to reach a cluster.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ClusterConnectionArgs {
    /// Node addresses, separated by commas; a subset is enough. Default: the standalone node of `raftmap serve`
    #[arg(long, env = "RAFTMAP_SERVERS", value_name = "HOST:PORT,…", value_parser = comma_list_parser(parse_server_address))]
    servers: Vec<CommaList<Address>>,
    /// The directory of `cert new-cluster`, or one with ca.pem, cert.pem and key.pem; required except on loopback
    #[arg(long, env = "RAFTMAP_IDENTITY", value_name = "DIR")]
    pub(crate) identity: Option<PathBuf>,
    /// Refuse servers that do not have this cluster id, which `raftmap status` shows
    #[arg(long, env = "RAFTMAP_CLUSTER_ID", value_name = "ID")]
    pub(crate) cluster_id: Option<ClusterUuid>,
    /// Timeout of each request
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration::parse_positive_duration)]
    pub(crate) timeout: Duration,
}

impl ClusterConnectionArgs {
    /// Returns the library's connection options for these flags.
    pub(crate) fn options(&self) -> ConnectOptions {
        ConnectOptions { identity: self.identity.clone() }
    }

    /// Returns whether `--servers` was given on the command line, and not only by `RAFTMAP_SERVERS`. The variable is
    /// only a default, so it does not conflict with other flags.
    pub(super) fn has_servers_flag(&self) -> bool {
        // clap fills `servers` from either source, so look at the raw arguments.
        let mut flags = crate::cli::invocation::command_line().into_iter().take_while(|word| word != "--");
        !self.servers.is_empty() && flags.any(|word| word.as_encoded_bytes().starts_with(b"--servers"))
    }

    /// Returns the rights to which the identity's certificate restricts this client. Returns `None` if there is no
    /// identity, if it cannot be read, or if it is not restricted.
    pub(crate) fn certificate_rights(&self) -> Option<Rights> {
        identity::show(self.identity.as_deref()?).ok()?.name.role.rights()
    }

    /// Returns a key that this identity may write, if it may write any. The key is meant for a write request that must
    /// name a key but changes nothing.
    ///
    /// It is the shortest prefix that the certificate allows writes to, or an arbitrary key if writes are not limited
    /// to a prefix.
    pub(crate) fn key_within_write_rights(&self) -> Vec<u8> {
        let rights = self.certificate_rights();
        let shortest = rights.iter().flat_map(Rights::writable).min_by_key(|prefix| prefix.len());
        shortest.filter(|prefix| !prefix.is_empty()).unwrap_or(b"i").to_vec()
    }

    /// Returns the addresses in `--servers`. Without that flag, returns the address of the standalone node, which
    /// `raftmap serve` runs by default, and fails if that node is not running.
    pub(crate) fn servers(&self) -> Result<Vec<Address>, CliFailure> {
        if self.servers.is_empty() {
            return Ok(vec![standalone::wait_for_standalone_node(self.timeout)?.into()]);
        }
        Ok(self.servers.concat())
    }

    /// Resolves the servers to socket addresses. With `--cluster-id`, keeps only the servers that report that id.
    ///
    /// A name that does not resolve is skipped, because a dead machine's name may be gone too. Fails only if no address
    /// is left.
    pub(crate) async fn addresses(&self) -> Result<Vec<SocketAddr>, CliFailure> {
        // Start all lookups first, so that they run concurrently.
        let mut lookups = Vec::new();
        for server in self.servers()? {
            lookups.push(tokio::spawn(self.clone().resolve_and_check_id(server)));
        }

        let mut addresses = Vec::new();
        let mut errors = Vec::new();
        for lookup in lookups {
            match lookup.await.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(found) => addresses.extend(found),
                Err(error) => errors.push(error),
            }
        }

        if addresses.is_empty() { Err(CliFailure::not_done(errors.join("; "))) } else { Ok(addresses) }
    }

    /// Resolves a name, which may stand for several servers, to at least one address. Returns the reason as text if
    /// there is none.
    pub(crate) async fn resolve(&self, server: &Address) -> Result<Vec<SocketAddr>, String> {
        admin::servers_named(server, &self.options(), self.timeout).await
    }

    /// Resolves one server's name and, with `--cluster-id`, keeps the addresses that report that id. If no address is
    /// left, returns the reason as text.
    async fn resolve_and_check_id(self, server: Address) -> Result<Vec<SocketAddr>, String> {
        let addresses = self.resolve(&server).await?;
        let Some(pinned) = self.cluster_id else { return Ok(addresses) };

        let mut found = Vec::new();
        let mut last_error = String::new();
        for address in addresses {
            let info = admin::cluster_info(address, &self.options(), self.timeout).await;
            match info.map(|info| info.cluster_id) {
                Ok(Some(id)) if id == pinned => found.push(address),
                Ok(other) => last_error = cluster_id_mismatch_message(&server, other, pinned),
                Err(error) => last_error = format!("{server}: {}", chain(&error)),
            }
        }

        if found.is_empty() { Err(last_error) } else { Ok(found) }
    }

    /// Returns a client with this command's timeout. Its calls fail once the servers belong to another cluster than the
    /// one that answered first, as after a restore.
    pub(crate) fn connect(&self) -> Result<Clerk, CliFailure> {
        Ok(self.connect_allowing_cluster_change()?.with_one_cluster())
    }

    /// Returns a client like [`Self::connect`], except that new calls continue after the cluster has changed.
    pub(crate) fn connect_allowing_cluster_change(&self) -> Result<Clerk, CliFailure> {
        Ok(connect(&self.servers()?, &self.options(), self.cluster_id)?.with_deadline(self.timeout))
    }
}

/// Returns a client of `servers`. If `cluster_id` is given, the client refuses servers of any other cluster.
pub(crate) fn connect(
    servers: &[Address],
    options: &ConnectOptions,
    cluster_id: Option<ClusterUuid>,
) -> Result<Clerk, CliFailure> {
    let clerk = match cluster_id {
        Some(id) => Clerk::connect_pinned(servers, options, id),
        None => Clerk::connect_by_name(servers, options),
    };
    // Nothing has been sent yet, so the arguments are at fault.
    clerk.map_err(|error| CliFailure::usage(chain(&error)))
}

/// Returns the message for a server that reports the cluster id `found`, while `--cluster-id` is `pinned`.
pub(crate) fn cluster_id_mismatch_message(
    server: &Address,
    found: Option<ClusterUuid>,
    pinned: ClusterUuid,
) -> String {
    let what = found.map_or_else(|| "has no cluster id".into(), |id| format!("belongs to cluster {id}"));
    format!("{server} {what}, and --cluster-id is {pinned}")
}
