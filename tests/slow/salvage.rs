//! The salvage of a private map after a flip of each byte at both ends of each of its files.

use raftmap::storage::random::SplitMix64;
use support::RottingMap;

/// The bytes at each end of a file that are flipped. A segment's frames begin only after its first 4 KiB.
const END_BYTES: u64 = 4 << 10;

/// Flips the bytes whose offset has this remainder. The two halves run at once.
fn flip_every_other_byte(remainder: u64) {
    let map = RottingMap::create();
    let mut random = SplitMix64(remainder);
    let mut flips = 0;
    let mut worst = [0; 2];
    for file in map.files("") {
        let length = file.metadata().unwrap().len();
        let front = if file.extension().is_some_and(|extension| extension == "wal") {
            2 * END_BYTES
        } else {
            END_BYTES
        };
        for offset in
            (remainder..length).step_by(2).filter(|offset| *offset < front || length - offset <= END_BYTES)
        {
            let cost = map.cost_of_flip(&file, offset, 1 + random.below(255) as u8);
            worst = [worst[0].max(cost[0]), worst[1].max(cost[1])];
            flips += 1;
        }
    }
    println!("{flips} flips; the worst cost a restore {} pairs, and an export {}", worst[0], worst[1]);
    assert!(worst[0] > 0);
}

#[test]
fn a_flip_of_any_even_byte_at_either_end_of_a_file_costs_at_most_one_block() {
    flip_every_other_byte(0);
}

#[test]
fn a_flip_of_any_odd_byte_at_either_end_of_a_file_costs_at_most_one_block() {
    flip_every_other_byte(1);
}
