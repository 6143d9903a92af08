//! The [tagged fields](crate::codec::fields) in the header of a snapshot or a backup. A reader skips those that it does not know.

use std::path::Path;

use bytes::Bytes;
use raftmap_storage::snapshot::SnapshotError;

use crate::codec::MESSAGE_BYTES_MAX;
use crate::codec::fields::{self, tagged_fields};
use crate::migrate::backup_age;
use crate::raft::membership::configuration::Configuration;

/// What a snapshot's header says besides its position and its configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotFields {
    /// The wall clock minus log time when a backup was taken, in milliseconds. It tells a restore how old the backup is, so
    /// that its TTLs go on in real time. `None` in a node's own snapshot, without TTLs, and if the clock was never set.
    pub(crate) clock_offset_ms: Option<i64>,
}

tagged_fields!(SnapshotFields {
    1 => clock_offset_ms: Option<i64> = None,
});

impl SnapshotFields {
    /// Returns the bytes for a header, which are never empty.
    #[expect(clippy::expect_used, reason = "a few numbers are far below the limit")]
    pub(crate) fn encode(&self) -> Bytes {
        fields::encode(self, MESSAGE_BYTES_MAX).expect("the fields are a few numbers").into()
    }

    /// Decodes the fields in the header of the file at `path`, whose configuration is `configuration`. Removes from that
    /// configuration what an older header had there in place of a field.
    pub(crate) fn decode(
        bytes: &[u8],
        configuration: &mut Configuration,
        path: &Path,
    ) -> Result<Self, SnapshotError> {
        let marked_offset_ms = backup_age::take_mark(configuration);
        if bytes.is_empty() {
            return Ok(Self { clock_offset_ms: marked_offset_ms });
        }

        let what = "the header's fields cannot be decoded";
        fields::decode(bytes, MESSAGE_BYTES_MAX).map_err(|_| SnapshotError::Damaged {
            path: path.into(),
            offset: 0,
            what,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes `bytes` beside a configuration with the revoked keys `marks`, and one real one.
    fn offset_in(bytes: &[u8], marks: &[[u8; 32]]) -> Option<i64> {
        let mut configuration = Configuration::from_bootstrap_voters(&[].into());
        configuration.revoked.extend(marks.iter().chain([&[0xff; 32]]));
        let fields = SnapshotFields::decode(bytes, &mut configuration, Path::new("backup")).unwrap();
        assert_eq!(Vec::from_iter(configuration.revoked), [[0xff; 32]]);
        fields.clock_offset_ms
    }

    #[test]
    fn the_fields_of_a_header_have_their_golden_bytes() {
        for (clock_offset_ms, golden) in [(None, &b"\0"[..]), (Some(-3), b"\x01\x01\x02\x01\x05")] {
            assert_eq!(SnapshotFields { clock_offset_ms }.encode(), golden);
            assert_eq!(offset_in(golden, &[]), clock_offset_ms);
        }
    }

    #[test]
    fn the_latest_mark_dates_only_a_header_without_fields() {
        let mark = |offset: &[u8]| [&b"RAFTAGE\x01"[..], offset, &[0; 18]].concat().try_into().unwrap();
        let marks = [mark(b"\x02\0\0\0\0\x02"), mark(b"\x03\0\0\0\0\x01")];
        assert_eq!(offset_in(b"", &marks), Some((1 << 41) + 2));
        assert_eq!(offset_in(b"\0", &marks), None);
    }
}
