//! `raftmap init`: bootstraps a new cluster on nodes that are already running.
//!
//! A node that was started with `--id` never forms a cluster by itself, because it cannot know whether one exists
//! already. This subcommand asks all initial members, and bootstraps the cluster only if each of them is empty. The
//! protocol is in the library's `admin` module. This module shows its progress, and turns its outcome into an exit
//! code.

use std::path::PathBuf;
use std::time::Duration;

use raftmap::admin::{self, InitError};
use raftmap::{Address, ConnectOptions};
use serde_json::json;
use tokio::sync::watch;

use crate::cli::args::commas::{CommaList, comma_list_parser};
use crate::cli::args::{duration, members};
use crate::cli::commands::calls::exit_after_effect;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure, chain};
use crate::cli::terminal::output::OutputStyle;
use crate::cli::terminal::progress;

const INIT_HELP: &str = "\
A node with --id never bootstraps by itself, because it cannot tell its first start from a start without its volume. Start every \
member with --join or --peers and the addresses of all members; a single node needs neither. Then run this once. The \
cluster is bootstrapped only if every listed node responds, is empty and knows of no cluster. If a cluster exists, nothing is \
changed: the command is safe to repeat, to run concurrently, or to kill.

The cluster takes its limits, such as --limit-value, from the node with the lowest id.

After `raftmap restore`, the cluster begins with the restored data and its limits. Of several restored nodes the one with the newest \
sources is chosen, and the others move their copies to the folder `damaged`. The command refuses if the sources are of different \
clusters, or if a member of the old cluster still answers.

Each listed node must be reachable at its --advertise address. Do not list a node that was started with --learner. If a node was \
started with a wrong secret or --id and has never joined, restart it correctly: it can keep its data directory.

Requires a member's certificate, or a client certificate named `operator` or `operator-*`.

Exit codes: 0 the cluster is serving, 1 refused, 2 invalid arguments, 3 the cluster is bootstrapped but not serving yet, 4 not \
every node was ready, and nothing was changed.

Concurrent runs with the same list make one cluster. So do runs with different lists, if all nodes are up and list each other in \
--join or --peers, because a list without the lowest id is refused. Of `--peers 1=…,2=…` and `--peers 2=…,3=…` only the first bootstraps, \
and node 3 then joins by itself.

--json prints `cluster_id` and `created`.

Example:
  raftmap serve --id 1 --dir data/1 --listen 127.0.0.1:7001 \\
    --join 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
  (the same for nodes 2 and 3)
  raftmap init --peers 1=127.0.0.1:7001,2=127.0.0.1:7002,3=127.0.0.1:7003";

#[derive(Debug, clap::Args)]
#[command(after_help = INIT_HELP)]
pub(crate) struct InitArgs {
    /// All initial members
    #[arg(long, value_name = "ID=HOST:PORT,…", value_parser = comma_list_parser(members::parse_member), required = true)]
    peers: Vec<CommaList<(u64, Address)>>,
    /// The directory of `cert new-cluster`, or one with ca.pem, cert.pem and key.pem; required except on loopback
    #[arg(long, env = "RAFTMAP_IDENTITY", value_name = "DIR")]
    identity: Option<PathBuf>,
    /// How long to wait for the nodes to answer, and for the cluster to serve
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = duration::parse_positive_duration)]
    timeout: Duration,
}

/// Bootstraps the cluster unless it exists, and waits until it serves.
pub(crate) async fn run(
    InitArgs { peers, identity, timeout }: InitArgs,
    style: OutputStyle,
) -> CliCommandResult {
    let peers = peers.concat();
    let options = ConnectOptions { identity };

    // The library reports what it is waiting for, and the progress line shows the latest report.
    let state = watch::Sender::new("waiting for all nodes to answer".to_owned());
    let init = admin::init_with_progress(&peers, &options, timeout, |message| {
        state.send_replace(message.into());
    });
    let cluster =
        progress::show_progress_during(init, async || state.borrow().clone()).await.map_err(to_failure)?;

    let id = cluster.cluster_id;
    let created = cluster.created;
    let message = || match created {
        true => format!("cluster {id} is bootstrapped, and serves"),
        false => format!("cluster {id} exists, and serves"),
    };
    let printed = style.print(message, || json!({ "cluster_id": id.to_string(), "created": created }));
    exit_after_effect(printed, CliExitCode::Done)
}

/// Gives a failed bootstrap its exit code, as `INIT_HELP` lists them.
fn to_failure(error: InitError) -> CliFailure {
    let exit = match error {
        InitError::Members(_) | InitError::Connect(_) => CliExitCode::Usage,
        InitError::NotReady(_) => CliExitCode::NotDone,
        InitError::Unfinished { .. } => CliExitCode::Unknown,
        _ => CliExitCode::No,
    };
    CliFailure::new(exit, chain(&error))
}
