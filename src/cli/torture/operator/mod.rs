//! Operator mistakes: short scripts that mishandle the real processes and their files while the clients keep working.
//!
//! The cluster must survive each mistake without losing a write and without splitting in two. The clients' history is
//! checked later, so a script checks only how the nodes react.
//!
//! The scripts are methods of [`OperatorMistakeRunner`], which `runner` defines along with their building blocks. In a
//! script, `self.nodes` are the processes of the real members, `self.stats.cluster_id` is the id of their cluster, and
//! `self.timeout` limits each wait. After a script, the runner gives unmounted volumes back and resets the peer flags.
//!
//! Each script waits for evidence that its mistake took effect, so a mistake either counts or fails the run.
//!
//! The scripts stay within what raftmap promises. A mistake during a partition may lose writes, so each mistake starts
//! and ends with a healthy cluster, and overlaps no other fault.
//!
//! The scripts use these terms:
//!
//! - A *volume* is a member's data directory. *Unmounting* moves the directory away, so that the node starts empty.
//! - The *cluster id* is drawn at random by each bootstrap or restore, and tells clusters apart.
//! - The *peer flags* are `--peers`, `--join` or neither. They tell a node where to look for its cluster.
//! - A *marker key* is written to one cluster only, to show where the write ends up.

use std::path::PathBuf;
use std::time::Duration;

use raftmap::cluster::ClusterUuid;
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::{Clerk, ConnectOptions, NodeConfig, NodeOptions};

pub(super) use self::runner::OperatorMistakeRunner;
use self::runner::{error_context, remove_directory, start_nodes};
use super::catalogue::OperatorMistake;
use super::cluster::nodes::{NodeProcesses, PeerFlags};
use super::stats::Problem;
use crate::cli::args::standalone::STANDALONE_NODE_ID;

mod runner;

/// How long a mistake stays in place after taking effect. A rejected node tries to connect several times in this
/// period.
const MISTAKE_HOLD_TIME: Duration = Duration::from_secs(2);
/// How long a mistake stays in place if it must outlast a node's 5 s wait. A node waits that long before it stops
/// because its peers belong to another cluster.
const MISTAKE_HOLD_TIME_LONG: Duration = Duration::from_secs(6);
/// The marker key that is written to the run's own cluster, before that cluster is copied and after it has moved.
const OWN_CLUSTER_MARKER_KEY: &str = "operator/own";
/// The marker key that is written only to copies and to other clusters. It must never appear in the run's own cluster.
const FOREIGN_CLUSTER_MARKER_KEY: &str = "operator/foreign";

impl OperatorMistakeRunner<'_> {
    /// Runs the script of `mistake`. `order` lists all nodes in random order, and the script takes its victims from the
    /// front.
    async fn run_mistake_scenario(&mut self, mistake: OperatorMistake, order: &[u64]) -> Result<(), Problem> {
        let minority = order.len() / 2;
        let majority = order.len() / 2 + 1;
        let first = |count: usize| order.get(..count).unwrap_or(order);

        match mistake {
            OperatorMistake::Unmounted => self.boot_without_volumes(first(majority), order).await,
            OperatorMistake::InitAgain => self.repeat_init().await,
            OperatorMistake::CopyOne => self.run_member_copy(first(1)).await,
            OperatorMistake::CopyAll => self.run_cluster_copy(order).await,
            OperatorMistake::StrayNode => self.run_standalone_node().await,
            OperatorMistake::ForeignVolume => self.boot_with_foreign_volumes(first(minority)).await,
            OperatorMistake::EditedCommandLines => self.change_peer_flags(order).await,
            OperatorMistake::MoveAll => self.move_all_members(order).await,
            OperatorMistake::TrialRestore => self.run_trial_restore(order).await,
            OperatorMistake::DisksInTurn => self.replace_disks_in_turn(first(majority)).await,
        }
    }

    /// Simulates a power cut after which a majority boots without its volumes, and the other nodes boot late. `init`
    /// runs throughout, and no second cluster may form.
    async fn boot_without_volumes(&mut self, majority: &[u64], all: &[u64]) -> Result<(), Problem> {
        self.kill(all).await?;
        self.unmount_volume(majority).await?;

        // First the empty majority runs alone, and then together with the other nodes.
        for (nodes, hold) in [(majority, MISTAKE_HOLD_TIME_LONG), (all, MISTAKE_HOLD_TIME)] {
            self.start(nodes)?;
            self.wait_until("the nodes listen", async |runner| {
                nodes.iter().all(|id| runner.nodes.has_started_listening(*id))
            })
            .await?;
            self.wait_while_rerunning_init(hold).await?;
        }
        Ok(())
    }

    /// Runs `init` twice concurrently against the live cluster. Both calls must find the existing cluster.
    async fn repeat_init(&mut self) -> Result<(), Problem> {
        let (one, other) = tokio::join!(self.nodes.init(self.timeout), self.nodes.init(self.timeout));
        for found in [one, other] {
            let found = found.map_err(error_context("run init"))?;
            if found.created || Some(found.cluster_id) != self.stats.cluster_id {
                return Err(format!("init did not find the cluster that exists: {found:?}"));
            }
        }
        Ok(())
    }

    /// Clones the machine of the one member in `original`, and boots the clone at another address. The cluster must
    /// refuse the clone.
    async fn run_member_copy(&mut self, original: &[u64]) -> Result<(), Problem> {
        let mut copies = self.clone_members(original).await?;

        // The clone's `--join` lists the real members, as the command line of the original would.
        for id in original {
            for (peer, address) in self.nodes.advertised() {
                if peer != *id
                    && let Some(socket) = address.socket()
                {
                    copies.set_peer_address(*id, peer, socket);
                }
            }
        }

        // A node logs "runs twice" when it learns that its data directory is in use elsewhere.
        self.start_extra_nodes(&mut copies, original).await?;
        self.check_members_unaffected(MISTAKE_HOLD_TIME).await?;
        self.wait_until("the copy is refused", async |_| {
            original.iter().all(|id| copies.has_logged(*id, "runs twice"))
        })
        .await?;

        stop_copied_nodes(copies).await
    }

    /// Tries out a backup: starts copies of all data directories at other addresses, and writes to them. The real
    /// members must not be affected.
    async fn run_cluster_copy(&mut self, all: &[u64]) -> Result<(), Problem> {
        let mut copies = self.clone_members(all).await?;
        copies.set_peer_flags(all, self.peer_flags);
        self.start_extra_nodes(&mut copies, all).await?;

        let clerk = clerk_of(&copies)?.with_deadline(MISTAKE_HOLD_TIME);
        // Copies that have contacted their originals may refuse to serve, so the put may fail.
        let (_may_fail, unaffected) = tokio::join!(
            clerk.put(FOREIGN_CLUSTER_MARKER_KEY, "copy"),
            self.check_members_unaffected(MISTAKE_HOLD_TIME)
        );
        unaffected?;

        stop_copied_nodes(copies).await
    }

    /// Runs a plain `serve` with a new data directory, at the address of the member that has a standalone node's id.
    ///
    /// That node bootstraps a cluster of its own. It must then be *fenced*, which means that it stops for good because
    /// its log conflicts with the cluster's, while the other members keep serving.
    async fn run_standalone_node(&mut self) -> Result<(), Problem> {
        let member = &[STANDALONE_NODE_ID];
        self.unmount_volume(member).await?;
        self.nodes.set_peer_flags(member, PeerFlags::Standalone);
        self.start_foreign_nodes(member)?;

        // A fenced node leaves a marker file in its data directory.
        let is_fenced = |runner: &Self, id: &u64| runner.nodes.directory(*id).join("FENCED").exists();
        self.wait_until("the stray node is fenced", async |runner| {
            member.iter().all(|id| is_fenced(runner, id))
        })
        .await?;

        self.wait_while_rerunning_init(MISTAKE_HOLD_TIME).await?;
        self.wait_for_acknowledged_write().await
    }

    /// Boots a minority with the volumes of another cluster that has the same node ids. These nodes must be refused,
    /// and their data must stay unchanged.
    async fn boot_with_foreign_volumes(&mut self, minority: &[u64]) -> Result<(), Problem> {
        // Create the other cluster, and give it some data.
        let mut other = self.extra_nodes()?;
        start_nodes(&mut other, &self.nodes.ids())?;
        other.init(self.timeout).await.map_err(error_context("bootstrap another cluster"))?;
        self.put_unique_value(&clerk_of(&other)?, FOREIGN_CLUSTER_MARKER_KEY).await?;
        let all_know = async |_: &mut Self| other.cluster_ids().await.len() == other.running_count();
        self.wait_until("the other cluster's members know its id", all_know).await?;
        other.kill_all().await;

        // Put its volumes in place of the minority's own.
        self.unmount_volume(minority).await?;
        for id in minority {
            std::fs::rename(other.directory(*id), self.nodes.directory(*id))
                .map_err(error_context("mount a volume"))?;
        }
        let before = self.data_directory_summaries(minority)?;

        // Start them. They must be refused, while the remaining majority keeps serving.
        self.start_foreign_nodes(minority)?;
        let is_refused = |runner: &Self, id: &u64| runner.nodes.has_logged(*id, "another cluster");
        self.wait_until("the other cluster's nodes are refused", async |runner| {
            minority.iter().all(|id| is_refused(runner, id))
        })
        .await?;
        self.wait_while_rerunning_init(MISTAKE_HOLD_TIME_LONG).await?;
        self.wait_for_acknowledged_write().await?;

        // The real cluster must not have changed the foreign volumes.
        self.kill(minority).await?;
        let after = self.data_directory_summaries(minority)?;
        if after != before {
            return Err(format!(
                "the other cluster's id, last index and pairs were {before:?}, and are {after:?}"
            ));
        }
        Ok(())
    }

    /// Gives the members different peer flags in a rolling restart, and then restarts all members at once. After each
    /// restart, all members must vote again.
    async fn change_peer_flags(&mut self, all: &[u64]) -> Result<(), Problem> {
        let choices = [PeerFlags::Join, PeerFlags::Alone, PeerFlags::Peers].into_iter().cycle();
        for (id, peer_flags) in all.iter().zip(choices) {
            self.nodes.set_peer_flags(&[*id], peer_flags);
            self.restart(&[*id]).await?;
        }

        self.restart(all).await
    }

    /// Moves all members to new addresses at once, and writes a value there. Then moves them back to the addresses that
    /// the clients know, where the value must be readable.
    async fn move_all_members(&mut self, all: &[u64]) -> Result<(), Problem> {
        // These nodes have new addresses, but the same data directories.
        let mut moved =
            self.nodes.second_cluster(self.nodes.root()).map_err(error_context("find addresses"))?;
        self.kill(all).await?;

        // Let the moved nodes stand in for the members, so that the building blocks act on them. Swap back even if a
        // step fails.
        std::mem::swap(self.nodes, &mut moved);
        let restart_and_write = async {
            self.restart(all).await?;
            self.put_unique_value(&self.clerk()?, OWN_CLUSTER_MARKER_KEY).await
        };
        let written = restart_and_write.await;
        let killed = self.kill(all).await;
        std::mem::swap(self.nodes, &mut moved);
        killed?;
        let value = written?;

        self.restart(all).await?;
        self.check_value(&self.clerk()?, OWN_CLUSTER_MARKER_KEY, Some(&value)).await
    }

    /// Tries out `restore` on copies of all data directories, starts the result elsewhere and writes to it. The
    /// restored cluster must have the data and a new cluster id, and the real members must not be affected.
    async fn run_trial_restore(&mut self, all: &[u64]) -> Result<(), Problem> {
        let value = self.put_unique_value(&self.clerk()?, OWN_CLUSTER_MARKER_KEY).await?;
        let copies = self.clone_members(all).await?;
        let sources: Vec<PathBuf> = all.iter().map(|id| copies.directory(*id)).collect();

        // Restore a cluster of one node from the copies. It must get a cluster id of its own.
        let mut trial = copies
            .second_cluster(&copies.root().join("restored"))
            .map_err(error_context("find addresses"))?;
        let Some(&id) = all.first() else { return Ok(()) };
        let Some(address) = trial.address(id) else { return Ok(()) };

        let config = NodeConfig::new(id, trial.directory(id), address);
        let options =
            NodeOptions::of(NodeConfig { max_raft_state: Some(super::settings::MAX_RAFT_STATE), ..config });
        let restoring =
            tokio::task::spawn_blocking(move || restore::look(&sources)?.restore(&options, AcceptLostWrites));
        let restored =
            restoring.await.map_err(error_context("restore"))?.map_err(error_context("restore"))?;
        if Some(restored.cluster_id) == self.stats.cluster_id {
            return Err("the restored cluster has the id of its source".into());
        }

        // The restored cluster must have the data, and must accept a write. Alone on a new loopback port, it needs no `init`.
        trial.set_peer_flags(&[id], PeerFlags::Alone);
        self.start_extra_nodes(&mut trial, &[id]).await?;
        let clerk =
            Clerk::connect(&[address], &ConnectOptions::default()).map_err(error_context("connect"))?;
        self.check_value(&clerk, OWN_CLUSTER_MARKER_KEY, Some(&value)).await?;
        self.put_unique_value(&clerk, FOREIGN_CLUSTER_MARKER_KEY).await?;

        self.check_members_unaffected(MISTAKE_HOLD_TIME).await?;
        stop_copied_nodes(trial).await
    }

    /// Replaces the disks of a majority one by one, as a hasty script would: each as soon as the leader reports that
    /// the cluster tolerates another failure.
    async fn replace_disks_in_turn(&mut self, majority: &[u64]) -> Result<(), Problem> {
        for id in majority {
            // `tolerates` is the number of further voters that may fail, or `None` if the answer is not from the
            // leader.
            let may_fail = async |runner: &mut Self| {
                runner.members().await.is_some_and(|members| members.tolerates > Some(0))
            };
            self.wait_until("the cluster tolerates another failure", may_fail).await?;

            self.kill(&[*id]).await?;
            remove_directory(&self.nodes.directory(*id))?;
            self.start(&[*id])?;
        }
        Ok(())
    }

    /// Returns the cluster id, the last log index and the number of pairs in the data directory of each of the stopped
    /// nodes `ids`.
    fn data_directory_summaries(&self, ids: &[u64]) -> Result<Vec<(Option<ClusterUuid>, u64, u64)>, Problem> {
        let look = |id: &u64| {
            let found = restore::look(&[self.nodes.directory(*id)])
                .map_err(error_context("read a data directory"))?;
            Ok((found.cluster_id(), found.index(), found.pairs()))
        };
        ids.iter().map(look).collect()
    }
}

/// Returns a client that knows only the addresses of `nodes`.
fn clerk_of(nodes: &NodeProcesses) -> Result<Clerk, Problem> {
    Clerk::connect(&nodes.addresses(), &ConnectOptions::default()).map_err(error_context("connect"))
}

/// Kills the copies. Fails if contact with the originals has made a copy exit, or has made it quarantine its log by
/// moving the files to `damaged/`.
async fn stop_copied_nodes(mut copies: NodeProcesses) -> Result<(), Problem> {
    let exit = copies.take_unexpected_exit();
    copies.kill_all().await;
    if let Some(exit) = exit {
        return Err(format!("the copy of {}", exit.message));
    }

    for id in copies.ids() {
        if copies.directory(id).join("damaged").exists() {
            return Err(format!("the copy of node {id} has quarantined its log"));
        }
    }
    Ok(())
}
