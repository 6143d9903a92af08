//! The part of `raftmap status` about members whose map is larger than their memory.
//!
//! Such a member keeps its latest changes in memory, and the rest in [tables](raftmap::replica::tables). Its report, a
//! [`TableStatus`], uses these terms:
//!
//! - A *merge* rewrites several tables as one, and frees the bytes of *superseded* (overwritten or deleted) pairs.
//! - A *cold read* misses the block cache, and goes to the disk.
//! - The *scrub* reads all tables in the background, to find damage. A damaged table is *repaired* with data from
//!   another member.
//! - *Room* is the disk space that is available to tables (`room_bytes`). It must suffice to merge them all, which
//!   takes `room_needed_bytes`.
//!
//! This module formats one row for each such member, and warnings about whatever needs an operator's attention. Every
//! field of a `TableStatus` is a number, so a flag such as `awaits_repair` is set if it is above 0.

use raftmap::admin::cluster_status::NodeStatusRow;
use raftmap::cluster::{Metrics, TableStatus};
use raftmap::storage::table::TableName;

use crate::cli::args::size::format_bytes;
use crate::cli::terminal::output;

/// The titles of the columns that [`table_status_cells`] fills.
const TABLE_STATUS_HEADING: [&str; 13] = [
    "id",
    "memory",
    "changes",
    "cache",
    "TTLs",
    "tables",
    "size",
    "superseded",
    "spare",
    "cache hits",
    "cold reads",
    "merges",
    "scrub",
];

/// Returns the lines of the report: a row of figures for each member that has tables, followed by the warnings. Returns
/// nothing if no member has tables.
pub(super) fn table_status_lines(rows: &[NodeStatusRow]) -> Vec<String> {
    let mut body = Vec::new();
    let mut notes = Vec::new();
    for row in rows {
        let metrics = row.metrics();
        let (Ok(node), Some(tables)) = (&row.answer, metrics.tables()) else { continue };
        body.push(table_status_cells(node.id.0, &metrics, &tables));

        // A node has one gauge for each cause that can keep it from applying entries.
        let is_stalled =
            row.counters.iter().any(|(name, holds)| name.starts_with("node_stalled_by_") && *holds > 0);
        notes.extend(
            table_status_warnings(&tables, is_stalled).map(|what| format!("{}: {what}", row.address)),
        );
    }

    let mut lines = Vec::new();
    if !body.is_empty() {
        lines.push(format!("\n{}\n", output::format_text_table(&TABLE_STATUS_HEADING, &body, 1)));
    }
    lines.extend(notes);
    lines
}

/// Returns the name of the file that the member has reported as damaged, if any.
pub(super) fn damaged_table(row: &NodeStatusRow) -> Option<TableName> {
    let gauge = |name| row.counters.iter().find(|(other, _)| *other == name).map(|(_, value)| *value);
    Some(TableName {
        after: gauge("tables_damaged_after_now")?,
        through: gauge("tables_damaged_through_now")?,
    })
}

/// Returns the warnings about one member's tables.
///
/// `is_stalled` means that the member cannot apply log entries. It then gets no warning about room, because it reports
/// its own cause and remedy, and could not apply the deletes that the warning advises.
fn table_status_warnings(tables: &TableStatus, is_stalled: bool) -> impl Iterator<Item = String> {
    let mut warnings: Vec<String> = Vec::new();
    if tables.damaged > 0 && tables.awaits_repair > 0 {
        warnings.push("a table is damaged, awaiting repair by another member".into());
    } else if tables.damaged > 0 {
        warnings.push("a table is damaged; its log names the file".into());
    } else if tables.repairs > 0 {
        let repairs = tables.repairs;
        warnings.push(format!("repairs of damaged tables since its start: {repairs}; check its disk"));
    }

    if tables.writes_wait > 0 {
        warnings.push("writes wait until its merges have caught up".into());
    }

    let TableStatus { room_bytes, room_needed_bytes, .. } = *tables;
    if !is_stalled && room_bytes > 0 && is_near_bound(room_needed_bytes, room_bytes) {
        warnings.push(format!(
            "its disk has {} for tables, and needs {} to merge them; without that room on a quorum, writes that \
             store a value are refused: free some space, or delete keys",
            format_bytes(room_bytes),
            format_bytes(room_needed_bytes)
        ));
    }
    warnings.into_iter()
}

/// Returns whether `used` exceeds four fifths of `bound`. A warning at the bound itself would never show, because the
/// write that would pass a bound is refused.
fn is_near_bound(used: u64, bound: u64) -> bool {
    used > bound / 5 * 4
}

/// Returns the cells of the member `id`, in the order of [`TABLE_STATUS_HEADING`].
fn table_status_cells(id: u64, metrics: &Metrics, tables: &TableStatus) -> Vec<String> {
    let memory = metrics.memory();
    let known = |bytes: Option<u64>| bytes.map_or("?".into(), format_bytes);
    let running = match tables.merges_running {
        0 => String::new(),
        count => format!(", {count} running"),
    };

    vec![
        id.to_string(),
        format!("{} of {}", known(memory.resident_bytes), known(memory.limit_bytes)),
        // The column `changes`: the writes that are in memory, and in no table yet.
        format_bytes(tables.tree_bytes),
        format_bytes(tables.cache_bytes),
        if tables.ttl_bytes == 0 { "-".into() } else { format_bytes(tables.ttl_bytes) },
        tables.count.to_string(),
        format_bytes(tables.bytes),
        format_bytes(tables.superseded_bytes),
        known(metrics.disk_free_or_reclaimable_bytes()),
        tables.cache_hit_ratio().map_or("-".into(), |ratio| format!("{:.0} %", (ratio * 100.0).floor())),
        tables.cold_reads.to_string(),
        format!("{} ({}){running}", tables.merges, format_bytes(tables.merged_bytes)),
        match tables.damaged {
            0 => {
                format!("{} %", tables.scrub_done_bytes.saturating_mul(100) / tables.scrub_total_bytes.max(1))
            }
            _ => "damaged".into(),
        },
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_room_for_a_merge_is_shown_before_it_is_used_up() {
        let warnings_at = |needed| {
            let mut tables = TableStatus::default();
            tables.room_bytes = 1000;
            tables.room_needed_bytes = needed;
            table_status_warnings(&tables, false).collect::<String>()
        };
        assert_eq!(warnings_at(800), "");
        assert!(warnings_at(998).contains("needs 998B to merge them"));
    }
}
