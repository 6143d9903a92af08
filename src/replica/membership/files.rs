//! The small state files beside the log, and their encoding.
//!
//! | file      | what it records                                                                  |
//! |-----------|----------------------------------------------------------------------------------|
//! | `CLUSTER` | that this node knows of a cluster, and the id of that cluster                    |
//! | `COMMIT`  | the *commit mark*: a recent entry that is known to be committed                  |
//! | `FENCED`  | why this node must not start again                                               |
//! | `PEERS`   | the data directory that each peer last used                                      |
//! | `SCRUB`   | the position of the *scrub*, which reads all tables in the background for damage |
//!
//! `records` describes `RAFTMAP-SEEN` and `RAFTMAP-LEADERS`, [`ChangedKeys`] describes `RAFTMAP-CHANGED`, and
//! [`RestoreRecord`] describes `RAFTMAP-RESTORED`.
//!
//! This module only converts between values and bytes. `FENCED` is text. Each other file begins with a magic and ends
//! with a BLAKE3 hash. `storage/FORMAT.md` has the layouts.
//!
//! All files but `PEERS` and `RAFTMAP-CHANGED` contain the [disk id](crate::replica::membership::peers) of their data
//! directory, and are ignored under any other disk id. This is needed because earlier releases leave the files behind
//! when they set a damaged log aside and start afresh.

use std::collections::BTreeMap;

use raftmap_storage::table::TableName;
use raftmap_storage::types::{DiskId, Entry, Index, NodeId, Position};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::restored::RestoreRecord;
use crate::codec;
use crate::kv::ChangedKeys;
use crate::raft::membership::configuration::ClusterUuid;
use crate::raft::{Incarnation, Leadership, Leaderships, NodeRunId, Witnessed};
use crate::replica::tables::damage::{ScrubResumeMark, TableFileOffset};
use crate::wire::cluster::{ClusterInitRequest, CommittedEntryFingerprint};

/// The maximum size of a state file in bytes.
pub const STATE_FILE_BYTES_MAX: usize = 32 * 1024;

// Each magic ends with the file's format version.
const CHANGED_KEYS_FILE_MAGIC: &[u8] = b"RAFTCHNG\x01\0\0\0";
const CLUSTER_FILE_MAGIC: &[u8] = b"RAFTCLUS\x01\0\0\0";
const COMMIT_FILE_MAGIC: &[u8] = b"RAFTCOMM\x01\0\0\0";
const PEERS_FILE_MAGIC: &[u8] = b"RAFTPEER\x02\0\0\0";
const SCRUB_FILE_MAGIC: &[u8] = b"RAFTSCRB\x01\0\0\0";
const WITNESS_FILE_MAGIC: &[u8] = b"RAFTSEEN\x01\0\0\0";
const LEADERSHIPS_FILE_MAGIC: &[u8] = b"RAFTLEAD\x01\0\0\0";

/// The start of `FENCED`. The file is text, because an operator reads it and decides whether to delete it.
const FENCED_FILE_PREFIX: &str = "raftmap fenced 1, data directory ";

/// The size of a mark in `COMMIT`, in bytes. A leader puts a second mark after the first. The file is overwritten in
/// place, and fits within one sector.
pub const COMMIT_MARK_BYTES: usize = 80;

/// The bytes of one peer in `PEERS`.
const PEER_RECORD_BYTES: usize = 48;

/// New content for one of the state files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateFileWrite {
    /// `CLUSTER`: durable before the node goes on.
    Cluster(ClusterRecord),
    /// `FENCED`, with the reason: durable before the node exits.
    Fenced(String),
    /// `RAFTMAP-RESTORED`: durable before the node goes on.
    Restored(RestoreRecord),
    /// `COMMIT`: written in the background.
    Commit {
        /// The committed entry to record.
        mark: CommittedEntryFingerprint,
        /// Whether the file is synced, as it is at a graceful shutdown.
        sync: bool,
    },
    /// The second mark of `COMMIT`, of a write that is about to be acknowledged: written at once, and not synced.
    Acknowledged(CommittedEntryFingerprint),
    /// `BOOT`: durable before the node goes on.
    Boot {
        /// The boot counter.
        count: u64,
        /// Whether the directory may be an old copy.
        is_suspect: bool,
    },
    /// `RAFTMAP-SEEN`: written in the background.
    Witnessed(Vec<(Incarnation, Witnessed)>),
    /// `RAFTMAP-LEADERS`: written in the background.
    Leaderships(Vec<Leadership>),
    /// `PEERS`: written in the background.
    Peers(PeerStartRecords),
    /// `SCRUB`: written in the background, and synced if it names a block that may be damaged.
    Scrub(ScrubResumeMark),
    /// The `CLOCK` of an earlier release: removed in the background.
    RemoveClock,
    /// `RAFTMAP-CHANGED`: written in the background, as the node stops.
    ChangedKeys(ChangedKeys),
}

/// Why a file was not written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StateFileError {
    /// The disk is full. The old content stays, and a later try may succeed.
    NoSpace,
    /// The disk has failed, for this reason: the node must stop.
    Failed(String),
}

/// The content of `CLUSTER`. A node that has this file never bootstraps a cluster by itself, whatever its command line
/// says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// The cluster id, once it is known to be committed.
    pub id: Option<ClusterUuid>,
    /// The log entry that carried the id, in a log whose configuration has no field for it (cluster version 1). The
    /// entry is committed, so it serves as the commit mark if `COMMIT` has none.
    pub id_entry: Option<CommittedEntryFingerprint>,
    /// The request of `init` with the initial members, which is kept until they all vote.
    pub init: Option<ClusterInitRequest>,
}

/// A peer's data directory at one of its starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerStartRecord {
    /// The id of the data directory.
    pub disk: DiskId,
    /// The boot counter: how often the peer had been started from that directory.
    pub boot: u64,
    /// The peer's memory limit in bytes. `None` if it knows of none.
    pub memory: Option<u64>,
    /// The size of the peer's disk in bytes. `None` until the peer has reported it.
    pub disk_space: Option<u64>,
}

/// The content of `PEERS`: for each peer, its latest start at which it had a log.
pub type PeerStartRecords = BTreeMap<NodeId, PeerStartRecord>;

impl CommittedEntryFingerprint {
    /// Returns the position and the checksum of `entry`.
    pub fn of(entry: &Entry) -> Self {
        Self { position: entry.position, checksum: entry.payload_crc }
    }
}

impl ClusterRecord {
    /// Encodes `CLUSTER` for the data directory whose id is `disk`.
    pub fn encode(&self, disk: DiskId) -> Vec<u8> {
        // A list of members is far below the size limit. If encoding failed anyway, the next start would refuse the
        // empty body.
        let body = codec::encode(self, STATE_FILE_BYTES_MAX).unwrap_or_default();
        append_hash([CLUSTER_FILE_MAGIC, &disk.0, &body].concat())
    }

    /// Decodes `CLUSTER` into the disk id that it was written for, and the record. Returns `None` if the file is
    /// corrupt.
    pub fn decode(bytes: &[u8]) -> Option<(DiskId, Self)> {
        let (disk, body) = strip_magic_and_hash(bytes, CLUSTER_FILE_MAGIC)?.split_first_chunk()?;
        Some((DiskId(*disk), decode_state_file_body(body)?))
    }
}

/// Encodes `RAFTMAP-CHANGED`. It needs no disk id, because it names its snapshot.
pub fn encode_changed_keys_file(summary: &ChangedKeys) -> Vec<u8> {
    let body = codec::encode(summary, STATE_FILE_BYTES_MAX).unwrap_or_default();
    append_hash([CHANGED_KEYS_FILE_MAGIC, &body].concat())
}

/// Decodes `RAFTMAP-CHANGED`. Returns `None` if the file is corrupt.
pub fn decode_changed_keys_file(bytes: &[u8]) -> Option<ChangedKeys> {
    decode_state_file_body(strip_magic_and_hash(bytes, CHANGED_KEYS_FILE_MAGIC)?)
}

fn decode_state_file_body<T: Serialize + DeserializeOwned>(body: &[u8]) -> Option<T> {
    codec::decode(body, STATE_FILE_BYTES_MAX).ok()
}

/// Encodes `COMMIT` for the data directory whose id is `disk`: the magic, the disk id, the entry's index, term and
/// checksum, and the hash.
pub fn encode_commit_file(disk: DiskId, mark: CommittedEntryFingerprint) -> Vec<u8> {
    let CommittedEntryFingerprint { position: Position { index, term }, checksum } = mark;
    let index = index.0.to_le_bytes();
    let term = term.0.to_le_bytes();
    append_hash([COMMIT_FILE_MAGIC, &disk.0, &index, &term, &checksum.to_le_bytes()].concat())
}

/// Decodes `COMMIT` into the disk id that it was written for, and the mark. Returns `None` if the file is torn or
/// corrupt.
pub fn decode_commit_file(bytes: &[u8]) -> Option<(DiskId, CommittedEntryFingerprint)> {
    let (disk, rest) =
        strip_magic_and_hash(bytes.get(..COMMIT_MARK_BYTES)?, COMMIT_FILE_MAGIC)?.split_first_chunk()?;
    let (index, rest) = rest.split_first_chunk()?;
    let (term, checksum) = rest.split_first_chunk()?;

    let position = Position::new(u64::from_le_bytes(*index), u64::from_le_bytes(*term));
    Some((
        DiskId(*disk),
        CommittedEntryFingerprint { position, checksum: u32::from_le_bytes(checksum.try_into().ok()?) },
    ))
}

/// Returns the intact marks in `COMMIT`, each with the disk id that it was written for.
pub fn decode_commit_marks(bytes: &[u8]) -> impl Iterator<Item = (DiskId, CommittedEntryFingerprint)> {
    bytes.chunks(COMMIT_MARK_BYTES).take(2).filter_map(decode_commit_file)
}

/// Encodes a file that is a list of records with `N` numbers each: the magic, the disk id, the count, and the records.
fn encode_list<const N: usize>(
    magic: &[u8],
    disk: DiskId,
    records: impl ExactSizeIterator<Item = [u64; N]>,
) -> Vec<u8> {
    let numbers = [records.len() as u64].into_iter().chain(records.flatten());
    append_hash([magic, &disk.0, &numbers.flat_map(u64::to_le_bytes).collect::<Vec<_>>()].concat())
}

/// Reverses [`encode_list`]. The file is overwritten in place, so the end of a longer list may follow. Returns `None`
/// if the file is torn or corrupt, or was written for another data directory than `disk`.
fn decode_list<const N: usize>(bytes: &[u8], magic: &[u8], disk: DiskId) -> Option<Vec<[u64; N]>> {
    let head = magic.len() + disk.0.len();
    let count = u16::try_from(u64::from_le_bytes(*bytes.get(head..)?.first_chunk()?)).ok()?;
    let length = head + 8 + usize::from(count) * N * 8 + blake3::OUT_LEN;
    let body = strip_magic_and_hash(bytes.get(..length)?, magic)?.strip_prefix(&disk.0)?;

    let numbers: Vec<u64> = body.as_chunks().0.iter().skip(1).copied().map(u64::from_le_bytes).collect();
    Some(numbers.as_chunks().0.to_vec())
}

/// Encodes `RAFTMAP-SEEN` for the data directory whose id is `disk`.
pub fn encode_witness_file(disk: DiskId, records: &[(Incarnation, Witnessed)]) -> Vec<u8> {
    let records = records.iter().map(|(member, Witnessed { run, held })| {
        let of = u128::from_le_bytes(member.disk.0);
        [member.id.0, of as u64, (of >> 64) as u64, run.count, run.mark.into(), held.index.0, held.term.0]
    });
    encode_list(WITNESS_FILE_MAGIC, disk, records)
}

/// Decodes the `RAFTMAP-SEEN` of the data directory `disk`.
pub fn decode_witness_file(bytes: &[u8], disk: DiskId) -> Option<Vec<(Incarnation, Witnessed)>> {
    let decode = |[id, low, high, count, mark, index, term]: [u64; 7]| {
        let of = DiskId((u128::from(high) << 64 | u128::from(low)).to_le_bytes());
        let seen =
            Witnessed { run: NodeRunId { count, mark: mark as u16 }, held: Position::new(index, term) };
        (Incarnation { id: NodeId(id), disk: of }, seen)
    };
    Some(decode_list(bytes, WITNESS_FILE_MAGIC, disk)?.into_iter().map(decode).collect())
}

/// Encodes `RAFTMAP-LEADERS` for the data directory whose id is `disk`.
pub fn encode_leaderships_file(disk: DiskId, list: &[Leadership]) -> Vec<u8> {
    encode_list(
        LEADERSHIPS_FILE_MAGIC,
        disk,
        list.iter().map(|leadership| [leadership.first.0, leadership.id]),
    )
}

/// Decodes the `RAFTMAP-LEADERS` of the data directory `disk`.
pub fn decode_leaderships_file(bytes: &[u8], disk: DiskId) -> Option<Leaderships> {
    let list = decode_list(bytes, LEADERSHIPS_FILE_MAGIC, disk)?;
    Leaderships::new(list.into_iter().map(|[first, id]| Leadership { first: Index(first), id }).collect())
}

/// Encodes `SCRUB` for the data directory whose id is `disk`. The file holds seven numbers:
///
/// - One for the log index at which the scrub's current pass ends.
/// - Three for the next location to read.
/// - Three for the location of a block that may be damaged, or zeros if there is none.
pub fn encode_scrub_file(disk: DiskId, mark: &ScrubResumeMark) -> Vec<u8> {
    let mut numbers = vec![mark.through_index];
    numbers.extend(encode_table_location(mark.next));
    numbers.extend(mark.suspect.map_or([0; 3], encode_table_location));

    let body: Vec<u8> = numbers.into_iter().flat_map(u64::to_le_bytes).collect();
    append_hash([SCRUB_FILE_MAGIC, &disk.0, &body].concat())
}

/// Returns the three numbers by which `SCRUB` stores a location: the table's range of log indexes, and the offset.
fn encode_table_location(TableFileOffset { table, offset }: TableFileOffset) -> [u64; 3] {
    [table.after, table.through, offset]
}

/// Reverses [`encode_table_location`].
fn decode_table_location([after, through, offset]: [u64; 3]) -> TableFileOffset {
    TableFileOffset { table: TableName { after, through }, offset }
}

/// Decodes `SCRUB` into the disk id that it was written for, and the scrub's position. Returns `None` if the file is
/// torn or corrupt.
pub fn decode_scrub_file(bytes: &[u8]) -> Option<(DiskId, ScrubResumeMark)> {
    let (disk, rest) = strip_magic_and_hash(bytes, SCRUB_FILE_MAGIC)?.split_first_chunk()?;
    let (numbers, []) = rest.as_chunks() else { return None };
    let numbers = <[[u8; 8]; 7]>::try_from(numbers).ok()?.map(u64::from_le_bytes);

    let through_index = numbers[0];
    let next = decode_table_location([numbers[1], numbers[2], numbers[3]]);
    let suspect = decode_table_location([numbers[4], numbers[5], numbers[6]]);
    let suspect = if suspect.table.through > 0 { Some(suspect) } else { None };
    Some((DiskId(*disk), ScrubResumeMark { through_index, next, suspect }))
}

/// Encodes `FENCED` for the data directory whose id is `disk`.
pub fn encode_fenced_file(disk: DiskId, reason: &str) -> Vec<u8> {
    format!("{FENCED_FILE_PREFIX}{disk}\n{reason}\n").into_bytes()
}

/// Returns the reason in `FENCED`, or `None` if the file was written for another data directory than `disk`. A corrupt
/// file still fences the node.
pub fn decode_fenced_file(bytes: &[u8], disk: DiskId) -> Option<String> {
    let text = String::from_utf8_lossy(bytes);
    let lines = text.strip_prefix(FENCED_FILE_PREFIX).and_then(|text| text.split_once('\n'));
    match lines {
        Some((named_disk, reason)) if named_disk == disk.to_string() => Some(reason.trim_end().to_owned()),
        Some(_) => None,
        None => Some("the reason cannot be read".into()),
    }
}

/// Encodes `PEERS`. An unknown number is written as 0.
pub fn encode_peers_file(peers: &PeerStartRecords) -> Vec<u8> {
    let mut bytes = PEERS_FILE_MAGIC.to_vec();

    for (node, PeerStartRecord { disk, boot, memory, disk_space }) in peers {
        bytes.extend(node.0.to_le_bytes());
        bytes.extend(disk.0);
        bytes.extend(boot.to_le_bytes());
        bytes.extend(memory.unwrap_or(0).to_le_bytes());
        bytes.extend(disk_space.unwrap_or(0).to_le_bytes());
    }

    append_hash(bytes)
}

/// Decodes `PEERS`. Returns `None` if the file is corrupt.
pub fn decode_peers_file(bytes: &[u8]) -> Option<PeerStartRecords> {
    let (records, []) = strip_magic_and_hash(bytes, PEERS_FILE_MAGIC)?.as_chunks::<PEER_RECORD_BYTES>()
    else {
        return None;
    };
    records.iter().map(|record| decode_peer_record(record)).collect()
}

/// Decodes one peer of `PEERS`. The memory limit and the disk capacity are unknown if they are absent or 0.
pub(crate) fn decode_peer_record(record: &[u8]) -> Option<(NodeId, PeerStartRecord)> {
    let (node, rest) = record.split_first_chunk()?;
    let (disk, rest) = rest.split_first_chunk()?;

    let mut numbers = rest.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    let boot = numbers.next()?;
    let memory = numbers.next().filter(|bytes| *bytes > 0);
    let disk_space = numbers.next().filter(|bytes| *bytes > 0);

    let start = PeerStartRecord { disk: DiskId(*disk), boot, memory, disk_space };
    Some((NodeId(u64::from_le_bytes(*node)), start))
}

/// Returns `bytes`, followed by their BLAKE3 hash.
pub(crate) fn append_hash(mut bytes: Vec<u8>) -> Vec<u8> {
    let hash = blake3::hash(&bytes);
    bytes.extend(hash.as_bytes());
    bytes
}

/// Returns the bytes between the magic and the hash, or `None` if the magic or the hash is wrong.
pub(crate) fn strip_magic_and_hash<'a>(bytes: &'a [u8], magic: &[u8]) -> Option<&'a [u8]> {
    let (content, hash) = bytes.split_last_chunk::<{ blake3::OUT_LEN }>()?;
    if blake3::hash(content) == *hash { content.strip_prefix(magic) } else { None }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::wire::cluster::InitialMember;

    pub(crate) const SAMPLE_DISK_ID: DiskId = DiskId([0xD1; 16]);
    const MARK: CommittedEntryFingerprint = CommittedEntryFingerprint {
        position: Position { index: raftmap_storage::types::Index(9), term: raftmap_storage::types::Term(3) },
        checksum: 0x0A0B_0C0D,
    };

    /// The bytes before the hash are these, and the file is refused with any bit flipped or any end cut off.
    #[track_caller]
    pub(crate) fn check_golden_file<T: std::fmt::Debug + PartialEq>(
        bytes: &[u8],
        golden: &str,
        decode: impl Fn(&[u8]) -> Option<T>,
        content: T,
    ) {
        let body = &bytes[..bytes.len() - blake3::OUT_LEN];
        assert_eq!(body.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), golden);
        assert_eq!(decode(bytes), Some(content));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bad), None, "bit {bit}");
        }
        assert!((0..bytes.len()).all(|cut| decode(&bytes[..cut]).is_none()));
    }

    #[test]
    fn the_cluster_file_has_its_golden_bytes() {
        let member = InitialMember {
            incarnation: Incarnation { id: NodeId(2), disk: SAMPLE_DISK_ID },
            address: "a:1".parse().unwrap(),
        };
        let record = ClusterRecord {
            id: Some(ClusterUuid::from_bytes([7; 16])),
            id_entry: Some(MARK),
            init: Some(ClusterInitRequest { members: vec![member] }),
        };
        let disk = "d1".repeat(16);
        let id = "07".repeat(16);
        let golden = format!("52414654434c555301000000{disk}01{id}010903fc0d0c0b0a010102{disk}03613a31");
        check_golden_file(
            &record.encode(SAMPLE_DISK_ID),
            &golden,
            ClusterRecord::decode,
            (SAMPLE_DISK_ID, record.clone()),
        );
    }

    #[test]
    fn the_commit_file_has_its_golden_bytes() {
        let golden =
            format!("52414654434f4d4d01000000{}090000000000000003000000000000000d0c0b0a", "d1".repeat(16));
        check_golden_file(
            &encode_commit_file(SAMPLE_DISK_ID, MARK),
            &golden,
            decode_commit_file,
            (SAMPLE_DISK_ID, MARK),
        );
    }

    #[test]
    fn the_files_of_records_have_their_golden_bytes_and_survive_the_end_of_a_longer_list() {
        let disk = "d1".repeat(16);
        let numbers =
            |numbers: &[u8]| numbers.iter().map(|low| format!("{low:02x}{:014}", 0)).collect::<String>();

        let member = Incarnation { id: NodeId(2), disk: SAMPLE_DISK_ID };
        let records = vec![(member, Witnessed { run: NodeRunId { count: 7, mark: 5 }, held: MARK.position })];
        let bytes = encode_witness_file(SAMPLE_DISK_ID, &records);
        let golden =
            format!("524146545345454e01000000{disk}{}{disk}{}", numbers(&[1, 2]), numbers(&[7, 5, 9, 3]));
        check_golden_file(
            &bytes,
            &golden,
            |bytes| decode_witness_file(bytes, SAMPLE_DISK_ID),
            records.clone(),
        );
        assert_eq!(decode_witness_file(&[&bytes[..], &[9; 56]].concat(), SAMPLE_DISK_ID), Some(records));
        assert_eq!(decode_witness_file(&bytes, DiskId([0; 16])), None);

        let only = Leadership { first: Index(4), id: 6 };
        let golden = format!("524146544c45414401000000{disk}{}", numbers(&[1, 4, 6]));
        let decode = |bytes: &[u8]| decode_leaderships_file(bytes, SAMPLE_DISK_ID);
        check_golden_file(&encode_leaderships_file(SAMPLE_DISK_ID, &[only]), &golden, decode, only.into());

        let longest = encode_leaderships_file(SAMPLE_DISK_ID, &[only; crate::raft::LEADERSHIPS_MAX]);
        assert!(longest.len() <= STATE_FILE_BYTES_MAX);
    }

    #[test]
    fn the_scrub_file_has_its_golden_bytes() {
        let location = |first| TableFileOffset {
            table: TableName { after: first, through: first + 1 },
            offset: first + 2,
        };
        let head = "524146545343524201000000";
        let disk = "d1".repeat(16);
        for (suspect, numbers) in [(Some(location(5)), [1, 2, 3, 4, 5, 6, 7]), (None, [1, 2, 3, 4, 0, 0, 0])]
        {
            let mark = ScrubResumeMark { through_index: 1, next: location(2), suspect };
            let golden = numbers.map(|number| format!("0{number}00000000000000")).concat();
            check_golden_file(
                &encode_scrub_file(SAMPLE_DISK_ID, &mark),
                &format!("{head}{disk}{golden}"),
                decode_scrub_file,
                (SAMPLE_DISK_ID, mark),
            );
        }
    }

    #[test]
    fn the_peers_file_has_its_golden_bytes() {
        let record = PeerStartRecord {
            disk: SAMPLE_DISK_ID,
            boot: 7,
            memory: Some(1 << 32),
            disk_space: Some(5 << 32),
        };
        let peers = PeerStartRecords::from([(NodeId(1), record)]);
        let golden = "524146545045455202000000\
                      0100000000000000d1d1d1d1d1d1d1d1d1d1d1d1d1d1d1d1070000000000000000000000010000000000000005000000";
        check_golden_file(&encode_peers_file(&peers), golden, decode_peers_file, peers.clone());
    }

    #[test]
    fn the_fenced_file_is_text_and_is_ignored_only_if_it_names_another_data_directory() {
        let bytes = encode_fenced_file(SAMPLE_DISK_ID, "why");
        let golden = format!("raftmap fenced 1, data directory {}\nwhy\n", "d1".repeat(16));
        assert_eq!(bytes, golden.as_bytes());
        assert_eq!(decode_fenced_file(&bytes, SAMPLE_DISK_ID).as_deref(), Some("why"));
        assert_eq!(decode_fenced_file(&bytes, DiskId([2; 16])), None);
        assert!(decode_fenced_file(b"", SAMPLE_DISK_ID).is_some());
    }

    #[test]
    fn the_file_of_changed_keys_matches_its_golden_bytes() {
        let mut history = crate::kv::ChangeHistory::new(1_000);
        history.reset_at(5);
        history.record_change(7, b"key", crate::kv::KeyEffect::Removed);
        let summary = history.summarise(9, [0xAB; 32]);
        let golden = format!("5241465443484e4701000000{}050107036b657900", "ab".repeat(32));
        check_golden_file(&encode_changed_keys_file(&summary), &golden, decode_changed_keys_file, summary);
    }
}
