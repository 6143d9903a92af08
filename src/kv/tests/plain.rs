//! Transactions of plain puts that are read in place, against the same proposals through serde and the overlay.

use std::time::Duration;

use raftmap_storage::random::SplitMix64;

use super::*;
use crate::kv::puts::Puts;
use crate::kv::store::page::PAGE_BYTES;
use crate::kv::store::pairs::Pairs;

const LIMITS: Limits = Limits { key_bytes: 8, value_bytes: 40_000, ..Limits::WIDEST };

fn encoded(proposal: &Proposal) -> Vec<u8> {
    let mut bytes = Vec::new();
    proposal.encode_into(&mut bytes, &Limits::WIDEST).unwrap();
    bytes
}

/// Runs of ascending keys, in gaps and over existing keys; shuffled and repeated keys; and a few steps that only the overlay has.
fn transaction(below: &mut impl FnMut(u64) -> u64) -> Transaction {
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

#[test]
fn puts_in_place_have_the_outcome_the_changes_and_the_state_of_the_overlay() {
    let mut random = SplitMix64(1);
    let mut below = move |bound: u64| random.draw() % bound;
    let (mut in_place, mut decoded) = (Log::new(LIMITS), Log::new(LIMITS));
    let (session, _) = (in_place.open(0, ALICE), decoded.open(0, ALICE));
    let (mut taken, mut images, mut last) = (0, Vec::new(), Transaction::new());
    for step in 1..1_000 {
        // A retry, or another transaction under the last number.
        let sequence = if below(10) == 0 { step - 1 } else { step };
        if sequence == step || below(2) == 0 {
            last = transaction(&mut below);
        }
        let request = transact(session, (sequence, step - 1), last.clone());
        let (proposal, position) = (Proposal { at: LogTime(step), request }, in_place.next());
        let bytes = encoded(&proposal);
        if bytes.len() > LIMITS.proposal_bytes() {
            assert!(Puts::read(&bytes, &LIMITS).is_none());
            continue;
        }
        if let Some(puts) = Puts::read(&bytes, &LIMITS) {
            assert_eq!(puts.fingerprint, last.fingerprint());
            taken += 1;
        }
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        let change = |key: &[u8], effect: Effect<'_>| match effect {
            Effect::Stored(value) => (key.to_vec(), Some(value.to_vec())),
            Effect::Removed | Effect::Expired => (key.to_vec(), None),
        };
        let outcome =
            in_place.map.apply_bytes(position, &bytes, |key, effect| ours.push(change(key, effect)));
        let mut observer = |key: &[u8], effect: Effect<'_>| theirs.push(change(key, effect));
        assert_eq!(outcome, Ok(decoded.map.apply_decoded(position, proposal, &mut observer)), "step {step}");
        assert_eq!((ours, in_place.map.footprint()), (theirs, decoded.map.footprint()), "step {step}");
        if step % 200 == 0 {
            images.push((in_place.map.image(), decoded.map.digest()));
        }
    }
    assert!(taken > 500, "{taken}");
    assert!(images.iter().all(|(image, digest)| image.digest() == *digest));
    assert_eq!(in_place.map.digest(), decoded.map.digest());
    assert!(in_place.map.pairs.tree.checked_branches() > 10);
    for pair in decoded.map.pairs.within(&Keys::all()) {
        assert_eq!(in_place.map.pairs.find(pair.key), Some(pair));
    }
}

#[test]
fn only_what_serde_decodes_is_read_in_place() {
    let puts = Transaction::new().put("b", [7; 300]).put("a", "");
    let bytes = encoded(&Proposal { at: LogTime(300), request: transact(SessionId(1), (2, 1), puts) });
    let check = |bytes: &[u8]| {
        let Some(puts) = Puts::read(bytes, &LIMITS) else { return };
        let request = Proposal::decode(bytes, &LIMITS).unwrap().request;
        assert_eq!(
            (request.id(), request.fingerprint()),
            (Some((puts.owner, puts.id)), Some(puts.fingerprint))
        );
    };
    assert!(Puts::read(&bytes, &LIMITS).is_some());
    check(&[&bytes[..], &[0]].concat());
    for at in 0..bytes.len() {
        check(&bytes[..at]);
        for byte in [0, 1, 2, 4, 251, 253, 255] {
            check(&[&bytes[..at], &[byte], &bytes[at + 1..]].concat());
        }
    }
}

#[test]
fn ascending_pairs_fill_their_pages_in_a_tree_of_three_levels() {
    let (mut pairs, keys) = (Pairs::default(), Vec::from_iter((0..20_000_u32).map(u32::to_be_bytes)));
    pairs.put(b"later", b"", 1);
    for chunk in keys.chunks(1_000) {
        pairs.put_ascending(&Vec::from_iter(chunk.iter().map(|key| (&key[..], &[7; 300][..]))), 2);
    }
    let pages =
        pairs.tree.pages_from(&[]).inspect(|page| assert!(page.records().len() <= PAGE_BYTES)).count();
    assert!(pages < 6_700 && pairs.tree.checked_branches() > 66, "{pages} pages");
    assert!(keys.iter().all(|key| pairs.find(key).is_some()));
    assert_eq!(pairs.tree.page(b"later").unwrap().pairs().count(), 1, "it was carried from page to page");
}
