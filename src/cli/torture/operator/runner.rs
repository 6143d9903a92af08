//! Building blocks for slip scripts: moving data directories, running nodes at other addresses, and waiting for conditions.
//!
//! Every wait also checks that no member has exited or reports another cluster id. After a script, whether it succeeded or not,
//! each member gets its own volume and command line back.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{fs, io};

use raftmap::{Address, Clerk, ConnectOptions, MemberRole, Members};
use tokio::time::{Instant, sleep, sleep_until};

use super::ALIEN_KEY;
use crate::cli::exit::chain;
use crate::cli::terminal::signals::Signal;
use crate::cli::torture::audit;
use crate::cli::torture::catalogue::{Slip, Sort};
use crate::cli::torture::clients::Shared;
use crate::cli::torture::cluster::nodes::{Line, Nodes};
use crate::cli::torture::stats::{Problem, Tally};

const POLL: Duration = Duration::from_millis(200);
/// The deadline of a `members` request.
const ASKED: Duration = Duration::from_secs(2);
/// Time for SIGSTOP to reach all threads of a process.
const FREEZE: Duration = Duration::from_millis(50);

/// The cluster during one slip.
pub(crate) struct Stage<'a> {
    pub(super) nodes: &'a mut Nodes,
    pub(super) tally: &'a mut Tally,
    /// The members' usual command line.
    pub(super) line: Line,
    /// The timeout of each wait.
    pub(super) patience: Duration,
    shared: &'a Shared,
    /// Holds unmounted volumes, copies and other clusters. It is kept if the slip fails.
    aside: PathBuf,
    /// Members whose own volume is not mounted.
    unmounted: Vec<u64>,
    /// The unmounted members in whose place a node of another cluster runs. Such a node may exit.
    strangers: Vec<u64>,
}

impl<'a> Stage<'a> {
    pub(crate) fn new(
        nodes: &'a mut Nodes,
        shared: &'a Shared,
        tally: &'a mut Tally,
        line: Line,
        patience: Duration,
    ) -> Self {
        let aside = nodes.root().join("slip");
        Self { nodes, tally, line, patience, shared, aside, unmounted: Vec::new(), strangers: Vec::new() }
    }

    /// Plays a slip against the nodes in this order, reverts it, and counts it.
    ///
    /// # Errors
    /// The slip caused harm, or did not take effect.
    pub(crate) async fn play(mut self, slip: Slip, order: &[u64]) -> Result<(), Problem> {
        self.shared.go_slowly(true);
        self.serves().await?;
        self.shared.print_event(&format!("{}, order {order:?}", Sort::Operator(slip)));
        self.tally.begun += 1;
        fs::create_dir_all(&self.aside).map_err(cannot("make a directory"))?;
        let played = self.script(slip, order).await;
        played.and(self.put_back().await)?;
        self.serves().await?;
        self.check_value(&self.clerk()?, ALIEN_KEY, None).await?;
        *self.tally.fired.entry(Sort::Operator(slip)).or_default() += 1;
        self.shared.go_slowly(false);
        remove(&self.aside)
    }

    async fn put_back(&mut self) -> Result<(), Problem> {
        let unmounted = std::mem::take(&mut self.unmounted);
        self.kill(&unmounted).await?;
        self.strangers.clear();
        for id in &unmounted {
            let dir = self.nodes.directory(*id);
            if dir.exists() {
                fs::rename(&dir, self.aside.join(format!("in-place-of-{id}")))
                    .map_err(cannot("unmount a volume"))?;
            }
            fs::rename(self.volume(*id), dir).map_err(cannot("mount a volume"))?;
        }
        self.nodes.set_line(&self.nodes.ids(), self.line);
        self.start(&unmounted)
    }

    fn volume(&self, id: u64) -> PathBuf {
        self.aside.join(format!("volume-{id}"))
    }
}

/// Operator actions.
impl Stage<'_> {
    pub(super) async fn kill(&mut self, ids: &[u64]) -> Result<(), Problem> {
        for id in ids {
            self.tally.processes_killed += u64::from(self.nodes.runs(*id));
            self.nodes.kill(*id).await.map_err(cannot("kill a node"))?;
        }
        Ok(())
    }

    /// Starts those of `ids` that are not running.
    pub(super) fn start(&mut self, ids: &[u64]) -> Result<(), Problem> {
        let down: Vec<u64> = ids.iter().copied().filter(|id| !self.nodes.runs(*id)).collect();
        self.tally.restarts += down.len() as u64;
        start(self.nodes, &down)
    }

    /// Starts nodes that belong to another cluster, or will, in these members' places.
    pub(super) fn start_strangers(&mut self, ids: &[u64]) -> Result<(), Problem> {
        self.strangers.extend(ids);
        self.start(ids)
    }

    /// Kills and starts these members, and waits until all members vote and respond.
    pub(super) async fn restart(&mut self, ids: &[u64]) -> Result<(), Problem> {
        self.kill(ids).await?;
        self.start(ids)?;
        self.whole().await
    }

    /// Kills these members, and takes their data directories away until the slip is over.
    pub(super) async fn unmount(&mut self, ids: &[u64]) -> Result<(), Problem> {
        self.kill(ids).await?;
        for id in ids {
            fs::rename(self.nodes.directory(*id), self.volume(*id)).map_err(cannot("unmount a volume"))?;
            self.unmounted.push(*id);
        }
        Ok(())
    }

    /// Nodes with other addresses and data directories. They are killed when they are dropped.
    pub(super) fn elsewhere(&self) -> Result<Nodes, Problem> {
        self.nodes.elsewhere(&self.aside).map_err(cannot("find addresses"))
    }

    /// Returns nodes [`elsewhere`](Self::elsewhere), where `ids` have a copy of their member's data directory. The members are
    /// paused during the copy, as for a volume snapshot.
    pub(super) async fn copy(&mut self, ids: &[u64]) -> Result<Nodes, Problem> {
        let (copies, nodes) = (self.elsewhere()?, &*self.nodes);
        let signal = |signal| ids.iter().try_for_each(|id| nodes.signal(*id, signal).map(drop));
        let frozen = signal(Signal::STOP);
        sleep(FREEZE).await;
        let copied = ids.iter().try_for_each(|id| copy_files(&nodes.directory(*id), &copies.directory(*id)));
        frozen.and(copied).and(signal(Signal::CONT)).map_err(cannot("copy a data directory"))?;
        // An original keeps its membership against a copy only while it is connected.
        self.whole().await?;
        Ok(copies)
    }

    /// Starts extra nodes alongside the members, and waits until they listen.
    pub(super) async fn start_beside(&mut self, others: &mut Nodes, ids: &[u64]) -> Result<(), Problem> {
        start(others, ids)?;
        self.until("the copies listen", async |_| ids.iter().all(|id| others.has_recovered(*id))).await
    }

    /// Writes a value that no earlier call wrote, and returns it.
    pub(super) async fn put(&self, clerk: &Clerk, key: &str) -> Result<String, Problem> {
        let value = self.shared.now().to_string();
        clerk
            .with_deadline(self.patience)
            .put(key.to_owned(), value.clone())
            .await
            .map_err(cannot("write"))?;
        Ok(value)
    }

    /// A client pinned to the run's cluster id, since other clusters may answer at the members' addresses.
    pub(super) fn clerk(&self) -> Result<Clerk, Problem> {
        let id = self.tally.cluster_id.ok_or("no node has reported a cluster id")?;
        let addresses: Vec<Address> = self.nodes.addresses().into_iter().map(Address::from).collect();
        Clerk::connect_pinned(&addresses, &ConnectOptions::default(), id).map_err(cannot("connect"))
    }

    /// The membership according to the leader.
    pub(super) async fn members(&self) -> Option<Members> {
        self.clerk().ok()?.with_deadline(ASKED).members().await.ok()
    }
}

/// Checks and waits.
impl Stage<'_> {
    /// Fails if a member has exited or belongs to another cluster.
    async fn look(&mut self) -> Result<(), Problem> {
        while let Some(ended) = self.nodes.ended_by_itself() {
            if !self.strangers.contains(&ended.node) {
                return Err(ended.words);
            }
        }
        audit::one_cluster(self.nodes, &self.strangers, self.tally).await
    }

    /// Waits until `holds` returns true. `what` describes the condition in the timeout error.
    pub(super) async fn until(
        &mut self,
        what: &str,
        mut holds: impl AsyncFnMut(&mut Self) -> bool,
    ) -> Result<(), Problem> {
        let end = Instant::now() + self.patience;
        while !holds(self).await {
            self.look().await?;
            if Instant::now() >= end {
                return Err(format!("timed out after {:?} waiting until {what}", self.patience));
            }
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Keeps the current state for `time`, while a forgotten job runs `init` again. `init` may fail, but must not bootstrap a
    /// cluster.
    pub(super) async fn hold(&mut self, time: Duration) -> Result<(), Problem> {
        let end = Instant::now() + time;
        if let Some(second) = self.nodes.init(time).await.ok().filter(|cluster| cluster.created) {
            return Err(format!("init has bootstrapped a second cluster, {}", second.cluster_id));
        }
        sleep_until(end).await;
        self.look().await
    }

    /// Like `hold`, while copies run: the members must keep their addresses, votes, connections and clients.
    pub(super) async fn hold_undisturbed(&mut self, time: Duration) -> Result<(), Problem> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            if let Some(id) = self.members().await.and_then(|members| self.misplaced(&members)) {
                return Err(format!("node {id} is listed at another address than its own"));
            }
            self.hold(time / 4).await?;
        }
        self.serves().await
    }

    async fn serves(&mut self) -> Result<(), Problem> {
        self.whole().await?;
        self.clients_are_served().await
    }

    /// Waits until every member is a voter and responds to the leader from its own address.
    async fn whole(&mut self) -> Result<(), Problem> {
        let count = self.nodes.ids().len();
        let is_whole = async |stage: &mut Self| {
            stage.members().await.is_some_and(|members| {
                let voters = members
                    .members
                    .iter()
                    .filter(|member| member.role == MemberRole::Voter && member.disk.is_some());
                let all_answer = members.tolerates.is_some_and(|tolerates| tolerates as usize == count / 2);
                voters.count() == count && all_answer && stage.misplaced(&members).is_none()
            })
        };
        self.until("all members vote and answer at their addresses", is_whole).await?;
        self.look().await
    }

    /// A node that is not listed at the address that it advertises.
    fn misplaced(&self, members: &Members) -> Option<u64> {
        let listed = |id: u64| members.get(id).and_then(|member| member.address.as_ref());
        self.nodes
            .advertised()
            .into_iter()
            .find(|(id, address)| listed(*id) != Some(address))
            .map(|(id, _)| id)
    }

    /// Waits for one more acknowledged write of the run's clients.
    pub(super) async fn clients_are_served(&mut self) -> Result<(), Problem> {
        let acknowledged = &self.shared.acked;
        let before = acknowledged.load(Ordering::Relaxed);
        self.until("clients are served", async |_| acknowledged.load(Ordering::Relaxed) > before).await
    }

    /// Fails unless the key has this value, or is absent for `None`.
    pub(super) async fn check_value(
        &self,
        clerk: &Clerk,
        key: &str,
        value: Option<&str>,
    ) -> Result<(), Problem> {
        let (_, found) =
            clerk.with_deadline(self.patience).get_with_index(key).await.map_err(cannot("read"))?;
        let found = found.map(|found| String::from_utf8_lossy(&found.value).into_owned());
        match found.as_deref() == value {
            true => Ok(()),
            false => Err(format!("{key} is {found:?}, and should be {value:?}")),
        }
    }
}

/// Returns a function that formats an error as "cannot `what`: cause".
pub(super) fn cannot<E: Error>(what: &str) -> impl Fn(E) -> Problem {
    move |error| format!("cannot {what}: {}", chain(&error))
}

pub(super) fn start(nodes: &mut Nodes, ids: &[u64]) -> Result<(), Problem> {
    ids.iter().try_for_each(|id| nodes.start(*id)).map_err(cannot("start a node"))
}

pub(super) fn remove(dir: &Path) -> Result<(), Problem> {
    fs::remove_dir_all(dir).map_err(|error| format!("cannot remove {}: {error}", dir.display()))
}

/// Copies a directory's files. An unlink that was in progress when their process was paused may still remove one.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        match entry.path().is_file().then(|| fs::copy(entry.path(), to.join(entry.file_name()))) {
            Some(Err(error)) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Some(_) | None => {}
        }
    }
    Ok(())
}
