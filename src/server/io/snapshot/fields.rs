//! The [tagged fields](crate::codec::fields) in the header of a snapshot or a backup. No tag is in use, and a reader skips all.

use std::path::Path;

use bytes::Bytes;
use raftmap_storage::snapshot::SnapshotError;

use crate::codec::fields::Fields;
use crate::codec::{self, MESSAGE_BYTES_MAX};
use crate::migrate::backup_age;
use crate::raft::membership::configuration::Configuration;

/// What a snapshot's header says besides its position and its configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SnapshotFields {
    /// The wall clock minus log time in milliseconds, which only a [backup of release 0.9.0](backup_age) has.
    pub(crate) clock_offset_ms: Option<i64>,
}

impl SnapshotFields {
    /// The bytes for a header: an empty list.
    pub(crate) const NONE: Bytes = Bytes::from_static(&[0]);

    /// Decodes the fields in the header of the file at `path`, whose configuration is `configuration`. Removes from that
    /// configuration what an older header had there in place of a field.
    pub(crate) fn decode(
        bytes: &[u8],
        configuration: &mut Configuration,
        path: &Path,
    ) -> Result<Self, SnapshotError> {
        if !bytes.is_empty() && codec::decode::<Fields>(bytes, MESSAGE_BYTES_MAX).is_err() {
            let what = "the header's fields cannot be decoded";
            return Err(SnapshotError::Damaged { path: path.into(), offset: 0, what });
        }
        Ok(Self { clock_offset_ms: backup_age::take_mark(configuration) })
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
    fn the_latest_mark_dates_an_old_backup() {
        let mark = |offset: &[u8]| [&b"RAFTAGE\x01"[..], offset, &[0; 18]].concat().try_into().unwrap();
        let marks = [mark(b"\x02\0\0\0\0\x02"), mark(b"\x03\0\0\0\0\x01")];
        assert_eq!(offset_in(b"", &marks), Some((1 << 41) + 2));
        assert_eq!(offset_in(&SnapshotFields::NONE, &[]), None);
    }
}
