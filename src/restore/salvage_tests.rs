//! Random histories in tiny tables, under every kind of damage: each key is right, or is reported.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftmap_storage::model::ModelFs;
use raftmap_storage::random::SplitMix64;
use raftmap_storage::table::{BlockCache, TableDir};
use raftmap_storage::types::{Batch, Entry, HardState, NodeId, Position, SnapshotMark, Term};
use raftmap_storage::{DataDirIdentity, WalOptions};

use super::tests::CLUSTER;
use super::*;
use crate::kv::{
    Condition, Keys, Limits, LogTime, Proposal, Request, RequestId, SessionId, SessionOwner, StateMachine,
    Transact, Transaction, Versioned,
};
use crate::raft::entry;
use crate::raft::membership::configuration::Configuration;
use crate::replica::machine::ReplicaInput;
use crate::replica::tables::jobs::TableEvent;
use crate::server::io::snapshot::save;
use crate::server::start::open;

const KEYS: u8 = 40;

/// Where the tables end, where the backup is taken, and where the log ends.
const TABLE_ENDS: [u64; 3] = [90, 120, 140];
const BACKUP_AT: u64 = 100;
const LAST: u64 = 165;

fn random_transaction(random: &mut SplitMix64) -> Transaction {
    let [one, other] = [(); 2].map(|()| random.below(KEYS.into()) as u8);
    let value = vec![random.below(256) as u8; [0, 4, 40][random.below(3) as usize]];
    let new = Transaction::new();
    match random.below(20) {
        0 => new.clear(Keys::range([one]..[one + 3])),
        1 => new.when(Condition::absent([other])).clear(Keys::prefix([one])),
        2 | 3 => new.when(Condition::present([other])).put([one], "met"),
        4 => new.put([one], "beside a sum").add([other], 1),
        5 | 6 => new.append([one], "more"),
        7 => new.replace([one], "keeps the TTL"),
        8 | 9 => new.delete([one]),
        10 => new.put_for([one], value, Duration::from_millis(30)),
        11..=13 => new.put_for([one], value, Duration::from_secs(600)),
        _ => new.put([one], value),
    }
}

/// Sessions of 25 entries each. Every fifth write repeats an earlier one.
fn random_log(random: &mut SplitMix64) -> Vec<Entry> {
    let owner = SessionOwner::default();
    let mut requests: Vec<Request> = Vec::new();
    for index in 1..=LAST {
        let opened = index - (index - 1) % 25;
        let id = RequestId { session: SessionId(opened), sequence: index, acked_below: 1 };
        requests.push(match index - opened {
            0 => Request::Open { owner },
            since if since % 5 == 0 => requests[(opened + random.below(since - 1)) as usize].clone(),
            _ => Request::Transact {
                owner,
                transact: Transact { id, transaction: random_transaction(random) },
            },
        });
    }

    Vec::from_iter(requests.into_iter().zip(1..).map(|(request, index)| {
        let mut body = Vec::new();
        Proposal { at: LogTime(index), request }.encode_into(&mut body, &Limits::default()).unwrap();
        Entry::new(Position::new(index, 1), entry::command_payload(&body))
    }))
}

/// Writes the directory `/map` of a single node, and a backup. Returns the backup's path, and the final map.
fn write_sources(fs: &ModelFs, log: &[Entry]) -> (PathBuf, StateMachine) {
    let dir = Path::new("/map");
    let identity = DataDirIdentity { cluster: CLUSTER, node: NodeId(1) };
    let options = WalOptions { segment_bytes: 8192, payload_max: 1_000, spares: 1, batch_bytes: 4096 };
    let (mut wal, _) = raftmap_storage::open(fs.clone(), dir, identity, options).unwrap();
    let tables = TableDir::new(fs.clone(), dir, wal.disk_id(), BlockCache::new(1 << 20)).with_block_bytes(64);
    let alone = Configuration::from_bootstrap_voters(&[NodeId(1)].into());

    let mut map = StateMachine::new(Limits::default());
    let mut snapshot = None;
    let mut backup = PathBuf::from("/backups");
    for entry in log {
        map = map.clone_allowing_blocking_reads();
        source::apply_entry(&mut map, entry).unwrap();
        if entry.position.index.0 == BACKUP_AT {
            fs.create_dir_all(&backup).unwrap();
            save::write_snapshot(fs, &backup, CLUSTER, &map.snapshot_image(), &alone, None).unwrap();
            backup.push(raftmap_storage::snapshot::file_name(entry.position));
        } else if TABLE_ENDS.contains(&entry.position.index.0) {
            map.freeze();
            let target = save::SnapshotWriteDestination { fs, dir, cluster: CLUSTER, guard: None };
            save::run_snapshot_job(
                target,
                &tables,
                map.snapshot_image(),
                &alone,
                drop,
                |input| match input {
                    ReplicaInput::Tables(TableEvent::Flushed(table)) => {
                        _ = map.replace_frozen(&table).unwrap()
                    }
                    ReplicaInput::SnapshotWritten(written) => snapshot = Some(written.unwrap()),
                    _ => {}
                },
            );
        }
    }
    tables.unlink_replaced_snapshots(TABLE_ENDS[2]).unwrap();

    let hard_state = Some(HardState { term: Term(1), vote: None });
    let snapshot = snapshot.map(|snapshot| SnapshotMark { snapshot, reset: true });
    wal.push(1, Batch { hard_state, snapshot, ..Batch::default() }).unwrap();
    for (entry, number) in log[TABLE_ENDS[2] as usize..].iter().zip(2..) {
        wal.push(number, Batch { entries: vec![entry.clone()], ..Batch::default() }).unwrap();
        open::sync_all_queued(&mut wal).unwrap();
    }
    wal.close().unwrap();
    (backup, map)
}

/// Damages a random file of `/map` that holds data. Returns whether it has spared the log.
fn damage(fs: &ModelFs, random: &mut SplitMix64) -> bool {
    let is_data = |path: &PathBuf| {
        ["table-", "/map/snap-", "0001.wal"].iter().any(|part| path.to_string_lossy().contains(part))
    };
    let files = Vec::from_iter(fs.files().into_iter().filter(is_data));
    let path = &files[random.below(files.len() as u64) as usize];
    let mut bytes = fs.peek(path).unwrap();

    // The frames of the log begin after its header, and the log must keep its name for the snapshot.
    let is_log = path.extension().is_some_and(|extension| extension == "wal");
    let used = if is_log { 4_500..7_000 } else { 0..bytes.len() as u64 };
    let at = (used.start + random.below(used.end - used.start)) as usize;
    let kind = random.below(if is_log { 6 } else { 8 });
    match kind {
        0..=2 => bytes[at] ^= 1 + random.below(255) as u8,
        3..=5 => {
            bytes.iter_mut().skip(at).take(2 + random.below(60) as usize).for_each(|byte| *byte = !*byte)
        }
        6 => bytes.truncate(at),
        _ => {
            fs.delete(path);
            return true;
        }
    }
    fs.put(path, bytes);
    !is_log
}

/// Returns the key's value and TTL. No read sees an expired key whose removal lags.
fn state_of(map: &StateMachine, key: &[u8]) -> (Option<Versioned>, Option<Duration>) {
    match map.remaining_ttl(key).unwrap() {
        Some(Duration::ZERO) => (None, None),
        ttl => (map.get(key).unwrap(), ttl),
    }
}

fn names(loss: &Loss, key: &Bytes, is_present: bool) -> bool {
    match loss {
        Loss::Entry(_) => true,
        Loss::Ttls | Loss::Queue(_) => false,
        Loss::Key(named) => named == key,
        Loss::Keys { from, below } => {
            !is_present && from <= key && below.as_ref().is_none_or(|below| key < below)
        }
    }
}

#[test]
fn after_any_damage_each_key_is_right_or_reported_and_each_exported_pair_is_right() {
    let mut seen = BTreeMap::<&str, u32>::new();
    for seed in 0..25 {
        let random = &mut SplitMix64(seed);
        let sound = ModelFs::new(seed);
        let (backup, right) = write_sources(&sound, &random_log(random));

        for round in 0..24 {
            let fs = sound.fork_after_process_kill();
            let is_log_intact = damage(&fs, random);
            let sources = [PathBuf::from("/map"), backup.clone()];
            let found = match read_sources_on(fs, &sources[..1 + round % 2]) {
                // These sources have no leaderships, so nothing proves that they are of one history.
                Err(RestoreError::Incomparable { .. } | RestoreError::Unidentified { .. })
                    if round % 2 == 1 =>
                {
                    continue;
                }
                found => found.unwrap_or_else(|error| panic!("seed {seed}, round {round}: {error}")),
            };
            assert!(
                found.index() == LAST && !(is_log_intact && found.0.missing.is_some()),
                "seed {seed}, round {round}"
            );

            let losses = Vec::from_iter(found.losses().map(Result::unwrap));
            let mut wrong = 0;
            for key in (0..KEYS).map(|key| Bytes::from(vec![key])) {
                let state = state_of(&found.0.map, &key);
                if state != state_of(&right, &key) {
                    wrong += 1;
                    let is_named = losses.iter().any(|loss| names(loss, &key, state.0.is_some()));
                    assert!(
                        is_named && found.missing().is_some(),
                        "seed {seed}, round {round}: {key:?} is {state:?}, not {:?}",
                        state_of(&right, &key)
                    );
                    let is_exported = state.0.is_some() && found.0.doubts.is_certain(&key).unwrap();
                    assert!(!is_exported, "seed {seed}, round {round}: {key:?}");
                }
            }

            let is_damaged = found.sources()[0].damage.is_some();
            let outcome = match wrong {
                _ if found.0.missing.is_some() => "a gap in the log",
                0 if is_damaged && losses.is_empty() => "damage without a loss",
                0 => "no wrong key",
                1..=5 => "a few wrong keys",
                _ => "many wrong keys",
            };
            *seen.entry(outcome).or_default() += 1;
        }
    }
    assert!(seen.len() == 5 && seen.values().all(|count| *count >= 10), "{seen:?}");
}

#[test]
fn a_key_that_is_reused_after_it_has_expired_stays_certain_beside_a_doubtful_one() {
    let owner = SessionOwner::default();
    let mut map = StateMachine::new(Limits::default());
    map.apply(Position::new(1, 1), Proposal { at: LogTime(0), request: Request::Open { owner } }).unwrap();

    map.apply(Position::new(2, 1), Proposal { at: LogTime(0), request: Request::Open { owner } }).unwrap();

    // The first write is of a session that began before the damage.
    let writes = [
        Transaction::new().put("doubtful", "x"),
        Transaction::new().put_for("token", "first", Duration::from_millis(5)),
        Transaction::new().when(Condition::absent("token")).put("token", "second"),
    ];
    let mut doubts = doubts::Doubts::default();
    doubts.lose_sessions_through(raftmap_storage::types::Index(1));
    for (transaction, index) in writes.into_iter().zip(3..) {
        let id =
            RequestId { session: SessionId(if index == 3 { 1 } else { 2 }), sequence: index, acked_below: 1 };
        let request = Request::Transact { owner, transact: Transact { id, transaction } };
        doubts
            .apply(&mut map, Position::new(index, 1), Proposal { at: LogTime(10 * index), request })
            .unwrap();
    }

    assert_eq!(map.get(b"token").unwrap().unwrap().value, "second");
    assert_eq!(Vec::from_iter(doubts.losses().map(Result::unwrap)), [Loss::Key("doubtful".into())]);
}
