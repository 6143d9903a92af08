//! Decides whether the place where a log's valid frames stop is a legitimate end, or damage.
//!
//! A crash can tear the last write, whose bytes were never synced or acknowledged, so recovery may drop them. But if
//! *synced* bytes fail verification, acknowledged data is lost, and the directory must be refused. Both cases look
//! alike at the place itself. The evidence lies in the frames after it: each frame is a *witness* that records how far
//! the log was synced when the frame was built.
//!
//! For example, the valid frames stop at offset 5000, and an intact frame further on says that the log was synced up
//! to 6000. That is damage. If it says 5000, it belongs to the same unsynced write as the bad bytes, and the log ends
//! at 5000.
//!
//! [`decide_tail_repair`] classifies the end in three ways: what is there ([`LogEndFinding`]), where it is
//! ([`LogEndPlace`]), and what the witnesses prove ([`DurabilityProof`]). [`decision_for`] is the table that maps these
//! to a decision. FORMAT.md has the same table.
//!
//! The log's records are called *frames*, and its files *segments*. Three kinds of frames matter here. OPEN begins each
//! segment. SEAL ends a full segment, which is then *sealed*. SYNCED follows each sync, and serves only as a witness.

use crate::error::{Damage, OpenError};
use crate::record::{KIND_ENTRY, kind_name};
use crate::segment::SEGMENT_HEADER_LEN;

use super::walk::{LogEndContent, WalkedLog, Witness};

/// What was found after the last valid frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogEndFinding {
    /// Zeros: nothing seems to have been written.
    Zero,
    /// Bytes that are not a valid frame. In a file that was reused from an older segment they may be left from that
    /// use, and the end may be clean.
    Bad,
}

/// Where in its segment the log ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LogEndPlace {
    /// At the start of a segment, where the OPEN frame belongs.
    Start,
    /// After other frames of the same segment.
    Inside,
}

/// What the frames around the log's end prove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DurabilityProof {
    /// A frame after the end proves that bytes at the end were synced.
    ProvesSync,
    /// A later segment has its OPEN frame, so the segment with the end must have been durably sealed.
    Begun,
    /// No frame proves a sync beyond the end, and some frames before the end have no witness yet.
    Unattested,
    /// No frame proves a sync beyond the end, and all frames before the end have a witness.
    Attested,
}

/// Whether recovery accepts the log's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecoveryDecision {
    /// Synced bytes are damaged, so the directory is refused.
    Refuse,
    /// The log ends here, and the repair writes the given witness.
    End(TailWitness),
}

/// The witness that recovery writes at the log's end, to record that everything before it is synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TailWitness {
    /// Write SYNCED, because the last frames are intact but have no witness.
    Attest,
    /// Write OPEN, because the last segment has no frame yet.
    Open,
    /// Write nothing, because the last frame is already a witness.
    Keep,
}

/// Returns the decision for one case. Each arm names the scenario that leads to its case.
pub(super) fn decision_for(
    found: LogEndFinding,
    location: LogEndPlace,
    witness: DurabilityProof,
) -> RecoveryDecision {
    use DurabilityProof::{Attested, Begun, ProvesSync, Unattested};
    use LogEndFinding::{Bad, Zero};
    use LogEndPlace::{Inside, Start};
    use RecoveryDecision::{End, Refuse};

    match (found, location, witness) {
        // Bit rot, a zeroed sector or a misdirected write: later frames were built after these bytes were synced.
        (Zero | Bad, Start | Inside, ProvesSync) => Refuse,

        // OPEN is written only after the previous segment's SEAL is durable, so this segment's SEAL was lost.
        (Zero | Bad, Start | Inside, Begun) => Refuse,

        // The crash came between the sync of the batch that ended with SEAL and the sync of the next batch. OPEN
        // was not written yet, was lost in the cache, or is torn.
        (Zero | Bad, Start, Unattested | Attested) => End(TailWitness::Open),

        // A clean end whose SYNCED was lost in a power cut. The batch is complete, whether or not it was synced.
        (Zero, Inside, Unattested) => End(TailWitness::Attest),

        // A crash in the middle of a batch. Its complete frames may stay, since every prefix is a valid Raft state.
        (Bad, Inside, Unattested) => End(TailWitness::Attest),

        // A clean end. Adding another SYNCED at each start would let a crash loop fill the disk.
        (Zero, Inside, Attested) => End(TailWitness::Keep),

        // A crash in the middle of a batch, of which no frame is complete.
        (Bad, Inside, Attested) => End(TailWitness::Keep),
    }
}

/// Decides how to repair the end of a log that has been read. Returns the witness to write there, or
/// [`OpenError::Damaged`] if the log has lost synced data.
pub(super) fn decide_tail_repair(walked: &WalkedLog) -> Result<TailWitness, OpenError> {
    let found = match walked.at_end {
        LogEndContent::Zero => LogEndFinding::Zero,
        LogEndContent::Bad { .. } => LogEndFinding::Bad,
    };
    let location = match walked.end.offset() == SEGMENT_HEADER_LEN {
        true => LogEndPlace::Start,
        false => LogEndPlace::Inside,
    };

    let ending = match decision_for(found, location, durability_proof(walked)) {
        RecoveryDecision::Refuse => return Err(OpenError::Damaged(damage_at_end(walked))),
        RecoveryDecision::End(ending) => ending,
    };
    check_stop_mark(walked)?;

    // Tell the simulator which cases it has reached.
    match (found, location, ending) {
        (LogEndFinding::Bad, LogEndPlace::Inside, _) => sometimes!("a log ended in the middle of a batch"),
        (_, LogEndPlace::Start, _) => sometimes!("a log ended before a segment's OPEN frame"),
        (_, _, TailWitness::Keep) => sometimes!("a recovered log needed no repair of its tail"),
        _ => {}
    }

    // Check for missing entries last. Damage also causes missing entries, and should be reported as the cause.
    if let Err(what) = walked.replay.check_complete() {
        return Err(OpenError::damaged(&walked.tail.path, walked.end.offset(), what));
    }
    Ok(ending)
}

/// Returns what the frames around the log's end prove about it.
fn durability_proof(walked: &WalkedLog) -> DurabilityProof {
    if walked.witness_of_lost_bytes().is_some() {
        DurabilityProof::ProvesSync
    // `newest` is the highest segment that has an OPEN frame.
    } else if walked.end.segment_id() < walked.newest {
        DurabilityProof::Begun
    } else if walked.is_wholly_proven() {
        DurabilityProof::Attested
    } else {
        DurabilityProof::Unattested
    }
}

/// Checks that the log reaches at least as far as it did at its last orderly stop, see [`crate::stop_mark`].
fn check_stop_mark(walked: &WalkedLog) -> Result<(), OpenError> {
    let Some(marked) = walked.marked_end else { return Ok(()) };
    if marked <= walked.end {
        return Ok(());
    }

    let what = format!(
        "the log ends here, but went on to {marked} when it was last stopped; if this is a copy, copy every file again, whatever \
         its size and time, into an empty directory: a file `end-…` of a later moment must not stay"
    );
    Err(OpenError::damaged(&walked.tail.path, walked.end.offset(), what))
}

/// Describes the damage at the log's end: what was found there, and what proves that those bytes were synced.
fn damage_at_end(walked: &WalkedLog) -> Damage {
    let (what, entry) = match &walked.at_end {
        LogEndContent::Zero => ("zeros instead of a frame".to_owned(), None),
        LogEndContent::Bad { kind: None, what, .. } => ((*what).to_owned(), None),
        LogEndContent::Bad { kind: Some(kind), position, what } => {
            let entry = if *kind == KIND_ENTRY { *position } else { None };
            (format!("{} frame: {what}", kind_name(*kind)), entry)
        }
    };

    let witness = match walked.witness_of_lost_bytes() {
        Some(Witness { durable, at }) => {
            format!("the frame at {at} proves that all before {durable} was synced")
        }
        None => format!("the later segment {} is in use", walked.newest),
    };

    let last = walked.replay.state.last;
    let what = format!("{what}, after entry {last}, in synced bytes ({witness})");
    Damage { path: walked.tail.path.clone(), offset: walked.end.offset(), entry, what }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_refuses_only_provably_synced_damage_and_appends_only_a_missing_witness() {
        for found in [LogEndFinding::Zero, LogEndFinding::Bad] {
            for location in [LogEndPlace::Start, LogEndPlace::Inside] {
                assert_eq!(
                    decision_for(found, location, DurabilityProof::ProvesSync),
                    RecoveryDecision::Refuse
                );
                assert_eq!(decision_for(found, location, DurabilityProof::Begun), RecoveryDecision::Refuse);
            }
            assert_eq!(
                decision_for(found, LogEndPlace::Start, DurabilityProof::Unattested),
                RecoveryDecision::End(TailWitness::Open)
            );
            assert_eq!(
                decision_for(found, LogEndPlace::Inside, DurabilityProof::Unattested),
                RecoveryDecision::End(TailWitness::Attest)
            );
            assert_eq!(
                decision_for(found, LogEndPlace::Inside, DurabilityProof::Attested),
                RecoveryDecision::End(TailWitness::Keep)
            );
        }
    }
}
