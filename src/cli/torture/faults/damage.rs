//! The `damage` fault flips bytes in one table file of one member. The member must notice the damage and get an intact
//! map back without help.
//!
//! A table is an immutable file that holds part of a map that is too large for memory. The fault takes these steps:
//!
//! 1. `prepare_for_table_damage` checks that the cluster can afford to lose a member's data, and that a suitable node
//!    has tables.
//! 2. `begin_table_damage` flips a few bytes in one of that node's tables.
//! 3. `check_repaired` polls until the damaged file is gone and the node has caught up. No other member loses data
//!    until then.
//!
//! The methods here extend the fault injector of the parent module. Its field `damage` holds the fault in progress. Its
//! set `active` contains `FaultKind::Damage` for as long as the fault lasts, which postpones other faults on disks.
//!
//! The damage is *found* once the node has named the table in its log file (its standard error). Only then does the
//! fault count as having taken effect, because a node may also replace the table in its normal work without ever
//! reading the flipped bytes.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::storage::os::OsFs;
use raftmap::storage::random::SplitMix64;
use raftmap::storage::table::{TableName, tables_covering_index};
use tokio::time::{Instant, sleep};

use super::{FaultInjector, FaultStep, has_reached};
use crate::cli::torture::catalogue::{FaultKind, FaultVariant};
use crate::cli::torture::plan::PlannedFault;
use crate::cli::torture::settings::CLUSTER_SETTLE_TIMEOUT;
use crate::cli::torture::stats::Problem;

/// The interval between two checks whether the damage is repaired.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The most consecutive bytes that are flipped.
const FLIPPED_BYTES_MAX: u64 = 8;
/// The number of bytes at the end of a table that belong to its footer. A node reads the footer when it starts.
const TABLE_FOOTER_BYTES: u64 = 32;

/// A `damage` fault that is in progress.
#[derive(Debug)]
pub(super) struct UnrepairedDamage {
    /// The id of the node whose table was damaged.
    node: u64,
    variant: FaultVariant,
    table: DamagedTable,
    /// The size of the node's log file before the damage. Only later lines count as a report of the damage.
    log_bytes_before: u64,
    /// The time of the damage.
    since: Instant,
    /// Whether the node has named the table in its log file.
    is_found: bool,
    /// The index that the node must apply to count as caught up: the leader's commit index when the table was first
    /// seen to be gone.
    catch_up_index: Option<u64>,
}

/// A table file in which bytes were flipped.
#[derive(Debug)]
struct DamagedTable {
    name: TableName,
    path: PathBuf,
    /// The file is kept open so that no other file can get its inode, by which `is_gone` recognizes it.
    file: File,
    /// The position of the first flipped byte.
    offset: u64,
}

impl DamagedTable {
    /// Flips bytes in one of the current tables in the data directory `dir`. If `may_hit_footer` is set, one call in
    /// three aims at the table's footer.
    ///
    /// Returns `None` if the directory has no tables, or if the node has just replaced the chosen table.
    fn damage_random_table(
        dir: &Path,
        may_hit_footer: bool,
        random: &mut SplitMix64,
    ) -> io::Result<Option<Self>> {
        let tables = current_tables(dir);
        // At least half of the time, choose the oldest table. It has most of the bytes, and the others are soon merged
        // away.
        let chooses_oldest = random.scaled_below(2) == 0;
        let any_position = random.scaled_below(tables.len() as u64);
        let chosen = if chooses_oldest { 0 } else { any_position };
        let Some(name) = tables.get(chosen as usize).copied() else { return Ok(None) };
        let path = dir.join(name.to_string());
        let file = match File::options().read(true).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };

        // The damage begins somewhere in the last `reach` bytes of the file.
        let length = file.metadata()?.len();
        let aims_at_footer = may_hit_footer && random.scaled_below(3) == 0;
        let reach = if aims_at_footer { TABLE_FOOTER_BYTES.min(length) } else { length };
        let offset = length - reach + random.scaled_below(reach);

        // XOR each byte with a value other than 0, so that every byte changes.
        let count = (1 + random.scaled_below(FLIPPED_BYTES_MAX)).min(length - offset);
        let mut bytes = vec![0; count as usize];
        file.read_exact_at(&mut bytes, offset)?;
        for byte in bytes.iter_mut() {
            *byte ^= 1 + random.scaled_below(255) as u8;
        }
        file.write_all_at(&bytes, offset)?;

        Ok(Some(Self { name, path, file, offset }))
    }

    /// Returns whether the damaged file has left the directory. Inodes are compared, because a new table may have the
    /// same name.
    fn is_gone(&self) -> bool {
        let inode = |metadata: io::Result<fs::Metadata>| metadata.ok().map(|metadata| metadata.ino());
        inode(fs::metadata(&self.path)) != inode(self.file.metadata())
    }
}

/// Returns the tables that make up the newest snapshot in the data directory `dir`, oldest first. The list is empty if
/// the directory cannot be read or has no complete set of tables.
fn current_tables(dir: &Path) -> Vec<TableName> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let names: Vec<TableName> =
        files.filter_map(|file| TableName::parse(file.file_name().to_str()?)).collect();

    // A table's name has the range of log indexes whose changes the table holds.
    let newest_index = names.iter().map(|name| name.through).max().unwrap_or(0);
    tables_covering_index(&names, newest_index).unwrap_or_default()
}

impl FaultInjector<'_> {
    /// Returns the first running node with tables among the nodes that `fault` may hit.
    fn victim_with_tables(&self, fault: &PlannedFault, leader: Option<u64>) -> Option<u64> {
        let candidates =
            if fault.variant.targets_leader() { fault.victims(leader) } else { fault.order.clone() };
        candidates
            .into_iter()
            .find(|id| self.nodes.is_running(*id) && !current_tables(&self.nodes.directory(*id)).is_empty())
    }

    /// Returns whether a table can be damaged now.
    ///
    /// If the fault is aimed at a leader that has no tables, and no other fault is active, that leader is killed and
    /// later restarted. Another member may then lead at the next attempt.
    ///
    /// # Errors
    /// The leader could not be restarted.
    pub(super) async fn prepare_for_table_damage(
        &mut self,
        fault: &PlannedFault,
        leader: Option<u64>,
    ) -> Result<bool, Problem> {
        let has_victim = self.victim_with_tables(fault, leader).is_some();
        let may_lose_member = self.tolerates_member_loss(fault.variant, leader).await;

        let needs_other_leader = fault.variant.targets_leader() && !has_victim;
        if needs_other_leader && may_lose_member && self.active.is_empty() {
            let leader = Vec::from_iter(leader);
            self.kill(&leader).await?;
            self.active.insert(FaultKind::Kill);
            self.schedule(Instant::now() + fault.duration / 2, FaultStep::Start(leader));
        }

        Ok(may_lose_member && has_victim)
    }

    /// Damages a table of one node, and schedules the first check for its repair. Ends the fault without effect if
    /// there is no table to damage.
    ///
    /// # Errors
    /// The table could not be changed, or its node not restarted.
    pub(super) async fn begin_table_damage(
        &mut self,
        fault: &PlannedFault,
        leader: Option<u64>,
    ) -> Result<(), Problem> {
        let variant = fault.variant;
        let kills_node = fault.variant == FaultVariant::DamageStopped;
        let Some(node) = self.victim_with_tables(fault, leader) else {
            self.active.remove(&FaultKind::Damage);
            return Ok(());
        };

        if kills_node {
            self.kill(&[node]).await?;
        }

        // The fault's start time was drawn from the run's seed, so it can serve as a seed in turn.
        let mut random = SplitMix64(fault.at.as_micros() as u64);
        let log_bytes_before = self.nodes.stderr_log_bytes(node);
        let flipped = DamagedTable::damage_random_table(&self.nodes.directory(node), kills_node, &mut random);

        // This starts the node only if it is down.
        self.start(&[node])?;
        let Some(table) = flipped.map_err(|error| format!("cannot damage node {node}: {error}"))? else {
            self.active.remove(&FaultKind::Damage);
            return Ok(());
        };

        self.shared.print_event(&format!("damaged {} of node {node} at byte {}", table.name, table.offset));
        self.stats.tables.damaged += 1;
        let since = Instant::now();
        self.damage = Some(UnrepairedDamage {
            node,
            variant,
            table,
            log_bytes_before,
            since,
            is_found: false,
            catch_up_index: None,
        });
        self.schedule(since + REPAIR_POLL_INTERVAL, FaultStep::CheckRepaired);
        Ok(())
    }

    /// Ends the fault if the damaged table is gone and the node has caught up, or else schedules another check. The
    /// fault counts only if the node has reported the table.
    pub(super) async fn check_repaired(&mut self) {
        let Some(mut damage) = self.damage.take() else { return };
        let is_over = damage.table.is_gone() && self.has_caught_up(&mut damage).await;

        let UnrepairedDamage { node, variant, log_bytes_before, since, .. } = damage;
        if !damage.is_found
            && self.nodes.has_logged_since(node, log_bytes_before, &damage.table.name.to_string())
        {
            damage.is_found = true;
            self.stats.tables.damage_found += 1;
        }

        if !is_over {
            self.damage = Some(damage);
            self.schedule(Instant::now() + REPAIR_POLL_INTERVAL, FaultStep::CheckRepaired);
            return;
        }

        self.active.remove(&FaultKind::Damage);
        if damage.is_found {
            self.stats.tables.damage_repaired += 1;
            self.count_fault(variant);
        }

        // A merge or a leader's snapshot can replace a table without reading the damaged bytes.
        let how = if damage.is_found { "repaired" } else { "replaced the table without noticing" };
        self.shared.print_event(&format!("node {node} has {how} after {} ms", since.elapsed().as_millis()));
    }

    /// Returns whether the damaged node has applied all that was committed when its table was gone, and is a voter with
    /// its present data directory. The first call that finds a leader records the index to wait for in `damage`.
    async fn has_caught_up(&self, damage: &mut UnrepairedDamage) -> bool {
        let statuses = self.nodes.statuses().await;
        let committed =
            raftmap::admin::cluster_status::find_leader(statuses.values()).map(|leader| leader.committed.0);
        damage.catch_up_index = damage.catch_up_index.or(committed);
        let applied = statuses.get(&damage.node).map(|status| status.applied.0);

        // The membership lists each member with the random id of its data directory, which a repair may change.
        let disk = raftmap::storage::disk_of(&OsFs, &self.nodes.directory(damage.node));
        if !has_reached(applied, damage.catch_up_index) {
            return false;
        }
        let Some(members) = self.members().await else { return false };
        let lists_present_disk = members.get(damage.node).is_some_and(|member| member.disk == disk);
        super::rebuild::are_all_voters(&members) && lists_present_disk
    }

    /// Waits until the damage is repaired, which must happen once all other faults are healed.
    ///
    /// # Errors
    /// It is not repaired in time, or a node exited unexpectedly.
    pub(super) async fn await_repaired(&mut self) -> Result<(), Problem> {
        let until = Instant::now() + CLUSTER_SETTLE_TIMEOUT;
        while let Some(damage) = &self.damage {
            if Instant::now() > until {
                let node = damage.node;
                let DamagedTable { name, offset, .. } = &damage.table;
                let what = if damage.is_found { "repaired" } else { "found" };
                return Err(format!(
                    "node {node} has not {what} the damage at byte {offset} of {name}, {CLUSTER_SETTLE_TIMEOUT:?} after healing"
                ));
            }

            sleep(REPAIR_POLL_INTERVAL).await;
            self.check_exits()?;
            self.check_repaired().await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_hits_only_current_tables_and_a_replaced_file_counts_as_gone() {
        let dir = tempfile::tempdir().unwrap();
        assert!(DamagedTable::damage_random_table(dir.path(), true, &mut SplitMix64(0)).unwrap().is_none());
        let names = [(0, 9), (9, 12), (0, 4), (4, 9)].map(|(after, through)| TableName { after, through });
        let write = |name: &TableName| fs::write(dir.path().join(name.to_string()), [0; 100]).unwrap();
        for seed in 0..50 {
            names.iter().for_each(write);
            let flipped =
                DamagedTable::damage_random_table(dir.path(), true, &mut SplitMix64(seed)).unwrap().unwrap();
            assert!(names[..2].contains(&flipped.name) && !flipped.is_gone(), "{flipped:?}");
            let bytes = fs::read(&flipped.path).unwrap();
            assert!(bytes.len() == 100 && bytes[flipped.offset as usize] != 0, "{flipped:?}");
            fs::remove_file(&flipped.path).unwrap();
            assert!(flipped.is_gone());
            write(&flipped.name);
            assert!(flipped.is_gone());
        }
    }
}
