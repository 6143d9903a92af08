//! The `damage` fault: bytes of one member's table are flipped. The member must notice, and have its map back without help. No
//! other member loses data until then.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::storage::os::OsFs;
use raftmap::storage::random::SplitMix64;
use raftmap::storage::table::{TableName, tables_covering_index};
use tokio::time::{Instant, sleep};

use super::{FaultInjector, FaultStep};
use crate::cli::torture::catalogue::{FaultKind, FaultVariant};
use crate::cli::torture::plan::PlannedFault;
use crate::cli::torture::settings::CLUSTER_SETTLE_TIMEOUT;
use crate::cli::torture::stats::Problem;

/// The interval of checks whether the damage is repaired.
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The most consecutive bytes that are flipped.
const FLIPPED_BYTES_MAX: u64 = 8;
/// So many bytes at a table's end belong to its footer, which a start reads.
const TABLE_FOOTER_BYTES: u64 = 32;

/// A damaged table.
#[derive(Debug)]
pub(super) struct UnrepairedDamage {
    node: u64,
    variant: FaultVariant,
    table: DamagedTable,
    /// The size of the node's log file before the damage.
    log_bytes_before: u64,
    since: Instant,
    is_found: bool,
    /// Once the table is gone: the commit index that the node must apply.
    wanted: Option<u64>,
}

#[derive(Debug)]
struct DamagedTable {
    name: TableName,
    path: PathBuf,
    /// While it is open, no other file gets its inode.
    file: File,
    offset: u64,
}

impl DamagedTable {
    /// Flips bytes in one of the directory's current tables. `None`: it has none, or the chosen one was just replaced.
    fn damage_random_table(
        dir: &Path,
        may_hit_footer: bool,
        random: &mut SplitMix64,
    ) -> io::Result<Option<Self>> {
        let tables = current_tables(dir);
        // The oldest table has most of the bytes, and the others do not last.
        let chosen = random.scaled_below(2) * random.scaled_below(tables.len() as u64);
        let Some(name) = tables.get(chosen as usize).copied() else { return Ok(None) };
        let path = dir.join(name.to_string());
        let file = match File::options().read(true).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        let length = file.metadata()?.len();
        let reach = if may_hit_footer && random.scaled_below(3) == 0 {
            TABLE_FOOTER_BYTES.min(length)
        } else {
            length
        };
        let offset = length - reach + random.scaled_below(reach);
        let mut bytes = vec![0; (1 + random.scaled_below(FLIPPED_BYTES_MAX)).min(length - offset) as usize];
        file.read_exact_at(&mut bytes, offset)?;
        for byte in bytes.iter_mut() {
            *byte ^= 1 + random.scaled_below(255) as u8;
        }
        file.write_all_at(&bytes, offset)?;
        Ok(Some(Self { name, path, file, offset }))
    }

    /// Whether the directory no longer has this file. A new table may have its name.
    fn is_gone(&self) -> bool {
        let inode = |metadata: io::Result<fs::Metadata>| metadata.ok().map(|metadata| metadata.ino());
        inode(fs::metadata(&self.path)) != inode(self.file.metadata())
    }
}

/// The tables of a directory's newest snapshot, oldest first.
fn current_tables(dir: &Path) -> Vec<TableName> {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    let names: Vec<TableName> =
        files.filter_map(|file| TableName::parse(file.file_name().to_str()?)).collect();
    tables_covering_index(&names, names.iter().map(|name| name.through).max().unwrap_or(0))
        .unwrap_or_default()
}

impl FaultInjector<'_> {
    /// The first node that the fault may hit and that has tables.
    fn victim_with_tables(&self, fault: &PlannedFault, leader: Option<u64>) -> Option<u64> {
        let candidates =
            if fault.variant.targets_leader() { fault.victims(leader) } else { fault.order.clone() };
        candidates
            .into_iter()
            .find(|id| self.nodes.is_running(*id) && !current_tables(&self.nodes.directory(*id)).is_empty())
    }

    /// Whether a table can be damaged now. A leader without tables is restarted if that disturbs no other fault, so that another
    /// member may lead at the next attempt.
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
        if may_lose_member && !has_victim && fault.variant.targets_leader() && self.active.is_empty() {
            let leader = Vec::from_iter(leader);
            self.kill(&leader).await?;
            self.active.insert(FaultKind::Kill);
            self.schedule(Instant::now() + fault.duration / 2, FaultStep::Start(leader));
        }
        Ok(may_lose_member && has_victim)
    }

    /// # Errors
    /// The table could not be changed, or its node not restarted.
    pub(super) async fn begin_table_damage(
        &mut self,
        fault: &PlannedFault,
        leader: Option<u64>,
    ) -> Result<(), Problem> {
        let variant = fault.variant;
        let is_stopped = fault.variant == FaultVariant::DamageStopped;
        let Some(node) = self.victim_with_tables(fault, leader) else {
            self.active.remove(&FaultKind::Damage);
            return Ok(());
        };
        if is_stopped {
            self.kill(&[node]).await?;
        }
        // The seed has determined the fault's time.
        let mut random = SplitMix64(fault.at.as_micros() as u64);
        let log_bytes_before = self.nodes.stderr_log_bytes(node);
        let flipped = DamagedTable::damage_random_table(&self.nodes.directory(node), is_stopped, &mut random);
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
            wanted: None,
        });
        self.schedule(since + REPAIR_POLL_INTERVAL, FaultStep::CheckRepaired);
        Ok(())
    }

    /// Counts the fault if the node has reported the table and has its map back, or else schedules another check.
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
            return self.schedule(Instant::now() + REPAIR_POLL_INTERVAL, FaultStep::CheckRepaired);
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

    /// Whether the node votes with its present data directory, and applies entries.
    async fn has_caught_up(&self, damage: &mut UnrepairedDamage) -> bool {
        let statuses = self.nodes.statuses().await;
        let committed = raftmap::status::find_leader(statuses.values()).map(|leader| leader.committed.0);
        damage.wanted = damage.wanted.or(committed);
        let applied = statuses.get(&damage.node).map(|status| status.applied.0);
        let disk = raftmap::storage::disk_of(&OsFs, &self.nodes.directory(damage.node));
        let is_member = |members: raftmap::Members| {
            super::rebuild::are_all_voters(&members)
                && members.get(damage.node).is_some_and(|it| it.disk == disk)
        };
        damage.wanted.is_some() && applied >= damage.wanted && self.members().await.is_some_and(is_member)
    }

    /// Waits until the damage is repaired, which must happen once all other faults are healed.
    ///
    /// # Errors
    /// It is not repaired in time, or a node exited unexpectedly.
    pub(super) async fn await_repaired(&mut self) -> Result<(), Problem> {
        let until = Instant::now() + CLUSTER_SETTLE_TIMEOUT;
        while let Some(UnrepairedDamage {
            node, table: DamagedTable { name, offset, .. }, is_found, ..
        }) = &self.damage
        {
            if Instant::now() > until {
                let what = if *is_found { "repaired" } else { "found" };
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
