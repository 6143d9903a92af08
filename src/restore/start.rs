//! Finds the state on which the logs are replayed: the newest intact snapshot of any source, or else an empty map.

use raftmap_storage::fs::Fs;
use raftmap_storage::names::PEERS;
use raftmap_storage::types::{ClusterId, Index, Position};

use super::RestoreError;
use super::doubts::Doubts;
use super::in_file::FileBackedSnapshot;
use super::snapshot::SourceSnapshot;
use super::source::{OpenedSource, up_to_date_rank};
use crate::kv::{Limits, LogTime, StateMachine};
use crate::raft::membership::configuration::Configuration;
use crate::server::io::snapshot::fields::SnapshotFields;
use crate::server::io::snapshot::{load, settings};

/// The state from which the replay starts. The fields mean the same as in `RecoveredState`.
pub(super) struct StartingState {
    pub(super) cluster: ClusterId,
    pub(super) configuration: Configuration,
    pub(super) clock_offset_ms: Option<i64>,
    pub(super) map: StateMachine,
    pub(super) in_file: Option<FileBackedSnapshot>,
    pub(super) doubts: Doubts,
}

/// Returns the state from which the replay starts: the newest intact snapshot, or else an empty map if a log has its
/// first entry. Returns `None` if there is neither.
pub(super) fn starting_state_for_replay<F: Fs>(
    opened: &mut [&mut OpenedSource<F>],
) -> Result<Option<StartingState>, RestoreError> {
    // Find the highest index in any log. `last(limit)` is a log's last entry up to `limit`, so `u64::MAX` means no
    // limit.
    let logs = opened.iter().filter_map(|source| source.log.as_ref());
    let log_end = logs.map(|log| log.last(Index(u64::MAX)).index).max().unwrap_or_default();

    // Try the snapshots from the newest to the oldest.
    let mut snapshots: Vec<&mut SourceSnapshot> =
        opened.iter_mut().filter_map(|source| source.snapshot.as_mut()).collect();
    snapshots.sort_by_key(|snapshot| std::cmp::Reverse(up_to_date_rank(snapshot.position())));
    for snapshot in snapshots {
        // A snapshot stays in its file if it is too large for memory, and no log has an entry to apply to it. Then read
        // only its *outline*, the map without the pairs. Otherwise load the whole map. Either way, `map` is `None` if
        // the content is invalid.
        let stays_in_file = snapshot.needs_copy_to_table() && log_end <= snapshot.position().index;
        let outline = if stays_in_file { snapshot.outline()? } else { None };
        let map = if stays_in_file {
            outline.as_ref().map(|outline| outline.to_map())
        } else {
            snapshot.load_state_machine()?
        };

        // A snapshot that cannot be decoded is skipped in favour of an older snapshot.
        if let (Some(map), Ok(mut configuration)) = (map, load::read_snapshot_configuration(&snapshot.reader))
        {
            let fields =
                SnapshotFields::decode(snapshot.reader.fields(), &mut configuration, &snapshot.source)
                    .map_err(RestoreError::Snapshot)?;
            crate::migrate::lease_marks::remove_from(&mut configuration);

            let in_file = outline.map(|outline| FileBackedSnapshot::new(snapshot.clone(), outline));
            let cluster = snapshot.reader.header().cluster;
            return Ok(Some(StartingState {
                cluster,
                configuration,
                clock_offset_ms: fields.clock_offset_ms,
                map,
                in_file,
                doubts: Doubts::default(),
            }));
        }
    }

    // Without a snapshot, start from the log's first entry, which has the initial voters and the map's limits.
    let Some((bootstrap, map)) = opened.iter_mut().find_map(|source| source.initial_state()) else {
        return Ok(None);
    };
    let configuration = Configuration::from_bootstrap_voters(&bootstrap.voters);
    Ok(Some(StartingState {
        cluster: bootstrap.cluster,
        configuration,
        map,
        clock_offset_ms: None,
        in_file: None,
        doubts: Doubts::default(),
    }))
}

/// Returns an empty map to start from, if the only source is a log that has lost its first entries. It must never have had
/// a snapshot, nor met another node. Without those entries, only the copy of the settings has the map's limits.
pub(super) fn start_without_first_entries<F: Fs>(
    fs: &F,
    opened: &[&mut OpenedSource<F>],
) -> Option<StartingState> {
    let [source] = opened else { return None };
    let log =
        source.log.as_ref().filter(|log| log.damage().is_some() && log.recorded_snapshot().is_none())?;
    let has_met_peer = fs.open(&source.path.join(PEERS), false).is_ok();
    let identity = log.identity().filter(|_| !has_met_peer && log.last(Index(u64::MAX)) != Position::ZERO)?;

    let limits = settings::read_copy(fs, &source.path).map_or(Limits::WIDEST, |(_, head)| *head.limits());
    let alone = Configuration::from_bootstrap_voters(&[identity.node].into());
    Some(StartingState {
        cluster: identity.cluster,
        configuration: alone,
        map: StateMachine::in_place_of_snapshot(limits, Position::ZERO, LogTime(0)),
        clock_offset_ms: None,
        in_file: None,
        doubts: Doubts::default(),
    })
}
