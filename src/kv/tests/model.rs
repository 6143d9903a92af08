//! The map against the naive model. Random logs, and at random points the map is replaced by one restored
//! from its own snapshot.

use raftmap_storage::random::SplitMix64;

use super::layers::for_each_seed;
use super::naive::Model;
use super::*;

/// A random request, valid most of the time.
pub(super) fn random_request(rng: &mut SplitMix64, model: &Model) -> Request {
    let owner = if rng.below(8) == 0 { BOB } else { ALICE };
    let session = match rng.below(12) {
        0 => SessionId(rng.below(model.index + 2)),
        _ => {
            let nth = rng.below(model.sessions.len().max(1) as u64) as usize;
            SessionId(model.sessions.keys().nth(nth).copied().unwrap_or(1))
        }
    };
    match rng.below(100) {
        0..5 => Request::Open { owner },
        5..7 => Request::Close { owner, session },
        7..9 => Request::Tick,
        9 => Request::ShortTick { keys_max: rng.below(4) as u16 },
        kind => {
            let acked = model.sessions.get(&session.0).map_or(1, |found| found.acked_below);
            let sequence = (acked + rng.below(8)).saturating_sub(1);
            let acked_below = match rng.below(4) {
                0 => sequence,
                1 => rng.below(acked + 3),
                _ => acked,
            };
            if kind < 16 {
                return Request::Cancel { owner, id: RequestId { session, sequence, acked_below } };
            }
            if rng.below(4) == 0 {
                let transaction = random_transaction(rng, model);
                return Request::Transact {
                    owner,
                    transact: Transact { id: RequestId { session, sequence, acked_below }, transaction },
                };
            }
            Request::Write {
                owner,
                write: Write {
                    id: RequestId { session, sequence, acked_below },
                    command: random_command(rng, model),
                },
            }
        }
    }
}

/// Uses few keys, so that steps meet each other and existing pairs.
fn random_transaction(rng: &mut SplitMix64, model: &Model) -> Transaction {
    let mut transaction = Transaction::new();
    for _ in 0..rng.below(3) {
        let key = format!("k{}", rng.below(12));
        let found = model.pairs.get(key.as_bytes());
        let version = found.map_or(0, |(_, version)| *version);
        transaction = transaction.when(match rng.below(8) {
            0 => Condition::present(key),
            1 => Condition::holds(key, found.map_or(&b""[..], |(value, _)| value)),
            2 | 3 => Condition::Count {
                keys: random_key_range(rng),
                pairs: 0..=12,
                since: model.index - rng.below(20).min(model.index),
            },
            4 => Condition::at(key, rng.below(model.index + 1)),
            _ => Condition::at(key, version),
        });
    }
    for _ in 0..rng.below(5) {
        let (key, value) =
            (format!("k{}", rng.below(12)), vec![b'1' + rng.below(9) as u8; rng.below(20) as usize]);
        let ttl = std::time::Duration::from_millis(rng.below(200));
        transaction = match rng.below(12) {
            0 | 1 => transaction.put(key, value),
            2 => transaction.put_for(key, value, ttl),
            7 => transaction.touch(key, ttl),
            8 if rng.below(2) == 0 => transaction.keep(key),
            9 => transaction.add_for(format!("n{}", rng.below(3)), 1, ttl),
            3 => transaction.append(key, value),
            4 => transaction.delete(key),
            5 if rng.below(4) == 0 => transaction.clear(random_key_range(rng)),
            6 if rng.below(4) == 0 => transaction.push("", value),
            _ => transaction.add(format!("n{}", rng.below(3)), rng.draw() as i64 >> rng.below(64)),
        };
    }
    transaction
}

fn random_key_range(rng: &mut SplitMix64) -> Keys {
    match rng.below(3) {
        0 => Keys::prefix("k1"),
        1 => Keys::Range { start: bytes("k3"), end: Some(bytes("k5")) },
        _ => Keys::Range { start: bytes("n"), end: None },
    }
}

fn random_command(rng: &mut SplitMix64, model: &Model) -> Command {
    let key = match rng.below(40) {
        0 => Bytes::new(),
        1 => bytes("ninebytes"),
        _ => Bytes::from(format!("k{}", rng.below(12))),
    };
    let longest = if rng.below(20) == 0 { 36 } else { 8 };
    let value = Bytes::from(vec![b'a' + rng.below(26) as u8; rng.below(longest) as usize]);
    match rng.below(4) {
        0 => Command::Put { key, value },
        1 => Command::Append { key, value },
        2 => Command::Delete { key },
        _ => {
            let current = model.pairs.get(&key[..]).map_or(0, |(_, version)| *version);
            let version = if rng.below(3) == 0 { rng.below(model.index + 1) } else { current };
            Command::CompareAndPut { key, version, value }
        }
    }
}

/// At most 64 sessions, so that one entry removes all expired ones and the model needs no expiry queue.
fn run_seed(seed: u64, steps: u64) {
    let mut rng = SplitMix64(seed);
    let limits =
        Limits { sessions: 1 + rng.below(8) as u32, window: 1 + rng.below(6) as u32, ..SMALL_LIMITS };
    let mut model = Model::default();
    let mut log = Log::new(limits);
    let mut untouched = Log::new(limits);
    let mut clock = 0;
    for step in 0..steps {
        clock += if rng.below(50) == 0 { rng.below(1_500) } else { rng.below(30) };
        let at = clock.saturating_sub(rng.below(60)); // leaders' clocks may be behind
        let proposal = Proposal { at: LogTime(at), request: random_request(&mut rng, &model) };
        let mut encoded = Vec::new();
        if let Err(error) = proposal.encode_into(&mut encoded, &limits) {
            // A server refuses a transaction that fits no entry.
            let Request::Transact { transact, .. } = &proposal.request else { panic!("{error}") };
            assert!(transact.transaction.check(&limits).is_err(), "step {step}: {error}");
            continue;
        }
        assert_eq!(Proposal::decode(&encoded, &limits).as_ref(), Ok(&proposal));
        let expected = model.apply(&limits, &proposal);
        let outcome = log.map.apply(log.next_position(), proposal.clone()).unwrap();
        assert_eq!(outcome, expected, "step {step}: {proposal:?}");
        // A map that was never restored still has the fingerprint of each cached reply.
        let remembered = untouched.map.apply(untouched.next_position(), proposal).unwrap();
        let refused = remembered == refused(SessionError::NumberTaken)
            && matches!(expected, ApplyOutcome::Duplicate { .. } | ApplyOutcome::Transacted { .. });
        assert!(remembered == expected || refused, "step {step}: {remembered:?}");
        if rng.below(40) == 0 {
            let piece = 1 + rng.below(200) as usize;
            log.map = restore_in_chunks(&snapshot_bytes(&log.map.snapshot_image()), piece).unwrap();
            model.forget_fingerprints();
            model.assert_equals(&log.map);
            assert_eq!(log.map.digest().unwrap(), untouched.map.digest().unwrap(), "step {step}");
        }
    }
    model.assert_equals(&log.map);
    assert_eq!(log.map.digest().unwrap(), untouched.map.digest().unwrap());
}

/// `RAFTMAP_SEED=n` plays that seed alone.
#[test]
fn the_map_matches_the_reference_model_on_random_logs() {
    for_each_seed("the_map_matches_the_reference_model_on_random_logs", 0..sample!(8, 25), |seed| {
        run_seed(seed, 2_000)
    });
}

/// Any outcome is acceptable, as long as there is no panic.
#[test]
fn requests_with_extreme_numbers_never_panic_the_state_machine() {
    let corners = [0, 1, 2, 3, 4, 5, 999, 1_000, 1_001, u64::MAX - 1_000, u64::MAX - 1, u64::MAX];
    for seed in 0..200 {
        let mut rng = SplitMix64(seed);
        let mut log = Log::new(Limits { session_ttl_ms: 1 + rng.below(2) * 999, ..SMALL_LIMITS });
        for _ in 0..200 {
            let mut corner = || corners[rng.below(corners.len() as u64) as usize];
            let (at, session) = (corner(), SessionId(corner()));
            let (sequence, acked_below, version) = (corner(), corner(), corner());
            let at = if rng.below(10) == 0 { at } else { rng.below(1_000) };
            let command = match rng.below(4) {
                0 => append("k", "0123456789"),
                1 => delete("k"),
                2 => compare_and_put("k", version, ""),
                _ => put("", ""),
            };
            let request = match rng.below(6) {
                0 | 1 => Request::Open { owner: ALICE },
                2 => Request::Close { owner: ALICE, session },
                _ => Request::Write {
                    owner: ALICE,
                    write: Write { id: RequestId { session, sequence, acked_below }, command },
                },
            };
            log.apply(at, request);
        }
        assert_eq!(
            restore_in_chunks(&snapshot_bytes(&log.map.snapshot_image()), 77).unwrap().digest().unwrap(),
            log.map.digest().unwrap(),
            "seed {seed}"
        );
    }
}
