//! Transactions that run in place, against the same proposals through serde and the overlay.

use std::time::Duration;

use raftmap_storage::random::SplitMix64;

use super::*;
use crate::kv::operation::{WriteOperation, WriteRef};
use crate::kv::store::page::LEAF_PAGE_BYTES_MAX;
use crate::kv::store::pairs::PairStore;

const LIMITS: Limits = Limits { key_bytes: 8, value_bytes: 40_000, ..Limits::WIDEST };

fn encoded(proposal: &Proposal) -> Vec<u8> {
    let mut bytes = Vec::new();
    proposal.encode_into(&mut bytes, &Limits::WIDEST).unwrap();
    bytes
}

/// Runs of ascending keys, in gaps and over existing keys; shuffled and repeated keys; and a few steps that only the overlay has.
fn random_bulk_transaction(below: &mut dyn FnMut(u64) -> u64) -> Transaction {
    let (mut number, stride, longest) =
        (below(20_000), 1 + below(40), [1, 60, 300, 1_200][below(4) as usize]);
    let (is_shuffled, is_plain) = (below(4) == 0, below(4) > 0);
    (0..below(60)).fold(Transaction::new(), |transaction, _| {
        number = if is_shuffled { below(30) } else { number + stride };
        let (key, value) = (format!("{number:05}"), vec![below(256) as u8; below(longest) as usize]);
        match below(40) {
            0..5 if !is_plain => transaction.put_for(key, value, Duration::from_millis(below(300))),
            5 if !is_plain => transaction.put(["", "ninebytes"][below(2) as usize], value),
            6 if !is_plain => transaction.when(Condition::absent(key)),
            _ => transaction.put(key, value),
        }
    })
}

/// A few conditions and steps of every kind, on a few keys.
fn random_mixed_transaction(below: &mut dyn FnMut(u64) -> u64) -> Transaction {
    let all = (0..below(5)).fold(Transaction::new(), |all, _| {
        let (key, ttl) = (format!("k{}", below(8)), Duration::from_millis(below(40)));
        let value = ["7", "999", "-0", "+1", "07", "-3", "", "long"][below(8) as usize];
        match below(26) {
            0..3 => all.put(key, value),
            3..6 => all.put_for(key, value, ttl),
            6..8 => all.replace(key, value),
            8..11 => all.delete(key),
            11..14 => all.add(key, [1, -8, i64::MAX][below(3) as usize]),
            14..16 => all.add_for(key, 1, ttl),
            16..18 => all.touch(key, ttl),
            18 => all.keep(key),
            19 => all.push_for(key, value, ttl),
            20 => all.push(key, value),
            21 => all.append(key, value),
            22 => all.clear(Keys::prefix(key)),
            23 => all.when(Condition::absent(key)),
            _ => all.when(Condition::present(key)),
        }
    });
    // Stored logs have this mark of a leased key.
    let keys = Keys::Range { start: Bytes::new(), end: Some(Bytes::new()) };
    let mark = Condition::Count { keys, pairs: 0..=0, since: u64::from_be_bytes(*b"\xffleased!") };
    if below(3) == 0 { all.when(mark) } else { all }
}

#[test]
fn bulk_put_transactions_give_the_same_result_in_place_as_on_the_overlay() {
    assert!(
        compare_in_place_with_overlay(LIMITS, 1_000, random_bulk_transaction)
            .pairs
            .tree
            .check_and_count_branches()
            > 10
    );
}

#[test]
fn mixed_transactions_give_the_same_result_in_place_as_on_the_overlay() {
    compare_in_place_with_overlay(
        Limits { key_bytes: 64, value_bytes: 3, ..LIMITS },
        3_000,
        random_mixed_transaction,
    );
}

/// Applies drawn transactions in both ways. Returns the map.
fn compare_in_place_with_overlay(
    limits: Limits,
    steps: u64,
    transaction: fn(&mut dyn FnMut(u64) -> u64) -> Transaction,
) -> StateMachine {
    let mut random = SplitMix64(1);
    let mut below = move |bound: u64| random.below(bound);
    let (mut in_place, mut decoded) = (Log::new(limits), Log::new(limits));
    let (session, _) = (in_place.open_session(0, ALICE), decoded.open_session(0, ALICE));
    let (mut taken, mut images, mut last) = (0, Vec::new(), Transaction::new());
    for step in 1..steps {
        // A retry, or another transaction under the last number.
        let sequence = if below(10) == 0 { step - 1 } else { step };
        if sequence == step || below(2) == 0 {
            last = transaction(&mut below);
        }
        let request = transact(session, (sequence, step - 1), last.clone());
        let (proposal, position) = (Proposal { at: LogTime(step), request }, in_place.next_position());
        let bytes = encoded(&proposal);
        let Some((_, WriteRef { operation: WriteOperation::Transaction(read), .. })) =
            WriteRef::read_proposal(&bytes, &limits)
        else {
            assert!(bytes.len() > limits.proposal_bytes());
            continue;
        };
        let mut trial = in_place.map.pairs.clone();
        let plain = trial
            .transact_in_place(read, step, LogTime(step), &limits, &mut |_: &[u8], _: KeyEffect<'_>| {})
            .unwrap();
        taken += u64::from(matches!(plain, Some(Transacted::Done { .. })));
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        let change = |key: &[u8], effect: KeyEffect<'_>| match effect {
            KeyEffect::Stored(value) => (key.to_vec(), Some(value.to_vec())),
            KeyEffect::Removed | KeyEffect::Expired => (key.to_vec(), None),
        };
        let outcome =
            in_place.map.apply_bytes(position, &bytes, |key, effect| ours.push(change(key, effect))).unwrap();
        let mut observer = |key: &[u8], effect: KeyEffect<'_>| theirs.push(change(key, effect));
        assert_eq!(
            outcome,
            decoded.map.apply_decoded(position, proposal, &mut observer).unwrap(),
            "step {step}"
        );
        assert_eq!((ours, in_place.map.footprint()), (theirs, decoded.map.footprint()), "step {step}");
        if step % 200 == 0 {
            images.push((in_place.map.snapshot_image(), decoded.map.digest().unwrap()));
        }
    }
    assert!(taken > steps / 3, "{taken}");
    assert!(images.iter().all(|(image, digest)| image.digest().unwrap() == *digest));
    assert_eq!(in_place.map.digest().unwrap(), decoded.map.digest().unwrap());
    for (_, pair) in decoded.map.pairs.tree.ascending(&[]) {
        assert_eq!(in_place.map.pairs.tree.get(pair.key).map(|(_, found)| found), Some(pair));
    }
    in_place.map
}

#[test]
fn ascending_pairs_fill_their_pages_in_a_tree_of_three_levels() {
    let (mut pairs, keys) = (PairStore::default(), Vec::from_iter((0..20_000_u32).map(u32::to_be_bytes)));
    pairs.put(b"later", b"", 1).unwrap();
    for chunk in keys.chunks(1_000) {
        pairs.put_ascending(&Vec::from_iter(chunk.iter().map(|key| (&key[..], &[7; 300][..]))), 2).unwrap();
    }
    let pages = pairs
        .tree
        .pages_from(&[])
        .inspect(|page| assert!(page.records().len() <= LEAF_PAGE_BYTES_MAX))
        .count();
    assert!(pages < 6_700 && pairs.tree.check_and_count_branches() > 66, "{pages} pages");
    assert!(keys.iter().all(|key| pairs.tree.get(key).is_some()));
    assert_eq!(
        pairs.tree.page_for(b"later").unwrap().pairs().count(),
        1,
        "the last key was moved from page to page"
    );
}
