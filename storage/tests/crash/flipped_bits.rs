//! Every bit of a small log flipped, one at a time. The result is the same state, a refusal with the location, or the loss of
//! unacknowledged state.

use raftmap_storage::model::PowerCutEffect;

use crate::damage::{DamageOutcome, SCRIPT, SmallLog};
use crate::exhaustive;
use crate::world::{LogStep, World};

use LogStep::*;

/// The counts of the flips' results.
#[derive(Debug, Default)]
struct FlipCounts {
    same: u64,
    lost_unacknowledged: u64,
    refused: u64,
}

fn flip_all(small: &SmallLog) -> FlipCounts {
    // Samples one bit in this many, unless the run is exhaustive. The step is odd, so that every bit position is hit.
    let step = if exhaustive() { 1 } else { 31 };
    let mut tally = FlipCounts::default();
    for (path, bytes) in small.files() {
        for at in (0..bytes.len() * 8).step_by(step) {
            let (byte, bit) = (at / 8, (at % 8) as u8);
            // Unless the run is exhaustive, long runs of zeros are sampled more sparsely.
            let blank = bytes[byte..(byte + 64).min(bytes.len())].iter().all(|byte| *byte == 0);
            if blank && !exhaustive() && !at.is_multiple_of(16 * step) {
                continue;
            }
            let flipped = small.disk.fork_after_process_kill();
            assert!(flipped.flip(&path, byte, bit));
            match small.open_and_classify(&flipped, &path, &bytes, byte, "a flipped bit") {
                DamageOutcome::Same => tally.same += 1,
                DamageOutcome::LostUnacknowledged => tally.lost_unacknowledged += 1,
                DamageOutcome::Refused => tally.refused += 1,
                DamageOutcome::LostAcknowledged => {
                    panic!("bit {bit} of byte {byte} of {}: acknowledged state is lost", path.display())
                }
            }
        }
    }
    println!("{tally:?}");
    tally
}

#[test]
fn a_bit_flipped_after_a_clean_stop_is_refused_or_harmless() {
    let tally = flip_all(&SmallLog::cleanly_stopped(11));
    assert!(tally.refused > 500 && tally.same > 50 && tally.lost_unacknowledged == 0, "{tally:?}");
}

#[test]
fn a_bit_flipped_after_a_kill_never_silently_loses_acknowledged_state() {
    let mut world = World::new(12, false);
    world.run(SCRIPT).unwrap();
    world.run(&[Append(2, 200), SyncOnce, Append(1, 100)]).unwrap();
    let (disk, history, _) = world.finish();
    let tally = flip_all(&SmallLog::new(&disk.fork_after_process_kill(), &history));
    assert!(tally.refused > 500 && tally.same > 20, "{tally:?}");
}

/// Frames that were never acknowledged may be lost or kept.
#[test]
fn a_bit_flipped_in_an_unsynced_tail_loses_only_unacknowledged_state() {
    let mut world = World::new(13, true);
    world.run(&[Append(3, 100), Sync, Idle, Append(3, 100), Sync]).unwrap();
    let (_, _, moments) = world.finish();
    let in_flight =
        moments.iter().rev().find(|moment| moment.history.acked + 3 == moment.history.states.len() - 1);
    let moment = in_flight.expect("the last write before its sync");
    let tally =
        flip_all(&SmallLog::new(&moment.disk.fork_after_power_cut(PowerCutEffect::KeepAll), &moment.history));
    assert!(tally.lost_unacknowledged > 50, "{tally:?}");
}
