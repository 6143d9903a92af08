//! The first words of every connection between members: who speaks, what it understands, whose log it holds,
//! and by which directory it knows the other.

use std::fmt;

use serde::{Deserialize, Serialize};

use bytes::Bytes;
use raftmap_storage::types::{ClusterId, DiskId, NodeId};

use super::WireError;
use crate::codec::{self, text};
use crate::raft::Version;
use crate::raft::membership::configuration::{ClusterUuid, Configuration};

/// The bit in [`Hello::features`] of a log that has begun.
const BEGUN: u64 = 1;
/// The bits in [`Hello::features`] that tell origins apart; 0: none.
const ORIGIN: u64 = 0x000F_FFFE;
/// The bits in [`Hello::features`] that tell two starts apart which count alike.
const MARK: u64 = 0xFFF0_0000;
/// Most bytes of a hello.
pub(super) const HELLO_MAX: usize = 64 * 1024;

/// A member introduces itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The oldest protocol it understands.
    pub protocol_min: Version,
    /// The newest protocol it understands.
    pub protocol_max: Version,
    /// Bit 0: the sender's log has begun. Where protocol 2 is spoken, bits 1 to 19: a part of its configuration's origin, or 0;
    /// bits 20 to 31: drawn at each start. In the upper half the [`DiskMark`] by which the sender knows the receiver, or 0.
    /// Version 0.1.0 sets none.
    pub features: u64,
    /// Its log's cluster.
    pub cluster: ClusterId,
    /// Its id; must be the certificate's as well.
    pub node: NodeId,
    /// The log directory it runs from.
    pub disk: DiskId,
    /// How often it has been started from that directory.
    pub boot: u64,
    /// The Raft group; 0, the only one so far.
    pub group: u64,
    /// BLAKE3 of the bootstrap entry: equal on all members, or their logs differ from the first byte.
    pub bootstrap: [u8; 32],
    /// The members and limits in words, to print both sides of a mismatch.
    #[serde(with = "text")]
    pub terms: String,
}

/// The beginning of a disk id: enough to tell directories apart, and to name one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskMark(u32);

impl DiskMark {
    /// That of a directory.
    pub fn of(disk: DiskId) -> Self {
        let [first, second, third, fourth, ..] = disk.0;
        Self(u32::from_be_bytes([first, second, third, fourth]))
    }
}

impl fmt::Display for DiskMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl Hello {
    /// The same, to a member whose directory the sender knows as `disk`.
    pub fn knowing(self, disk: Option<DiskId>) -> Self {
        let mark = disk.map_or(0, |disk| u64::from(DiskMark::of(disk).0));
        Self { features: self.features & u64::from(u32::MAX) | mark << 32, ..self }
    }

    /// By which disk its sender knows the receiver, if they have met.
    pub fn knows(&self) -> Option<DiskMark> {
        Some(DiskMark((self.features >> 32) as u32)).filter(|mark| mark.0 != 0)
    }

    /// The same, of a log whose `newest` configuration counts, committed or not, and whose `settled` one cannot be taken
    /// back.
    pub fn of_log(self, newest: &Configuration, settled: &Configuration) -> Self {
        let cluster_version = settled.cluster_version;
        let begun = if newest.members.is_empty() { 0 } else { BEGUN };
        let origin = settled.cluster_id().map_or(0, mark_of);
        Self {
            protocol_min: self.protocol_min.max(cluster_version),
            protocol_max: self.protocol_max.max(cluster_version),
            features: self.features & !(BEGUN | ORIGIN) | begun | origin,
            ..self
        }
    }

    /// The same, from a start with this mark. Protocol 1 has none.
    pub fn marked(self, mark: u16) -> Self {
        let mark = if self.protocol_max.has_static_membership() {
            0
        } else {
            u64::from(mark) << MARK.trailing_zeros() & MARK
        };
        Self { features: self.features & !MARK | mark, ..self }
    }

    /// Whether both come from one process: it has started from its directory as often, with the same mark.
    pub fn is_of_one_start(&self, other: &Self) -> bool {
        (self.disk, self.boot, self.features & MARK) == (other.disk, other.boot, other.features & MARK)
    }

    /// Whether its sender's log has an entry. Who speaks protocol 1 alone writes the first one before it speaks.
    pub fn has_begun(&self) -> bool {
        self.protocol_max.has_static_membership() || self.features & BEGUN != 0
    }

    /// Whether its sender would say so if it had met the receiver. Version 0.1.0 remembers nobody.
    pub fn remembers(&self) -> bool {
        self.protocol_max.has_dynamic_membership() || self.features & BEGUN != 0
    }

    /// What stands for the origin of its sender's log, if that has one.
    pub fn origin(&self) -> Option<u64> {
        Some(self.features & ORIGIN)
            .filter(|origin| self.protocol_max.has_dynamic_membership() && *origin != 0)
    }

    /// Whether its sender's origin begins like this cluster id.
    pub fn is_of(&self, id: ClusterUuid) -> bool {
        self.origin() == Some(mark_of(id))
    }

    /// Its bytes.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("hello", self, HELLO_MAX)
    }

    /// Reads one back.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, HELLO_MAX)
            .map_err(|_| WireError::Malformed { what: "hello", length: bytes.len() })
    }

    /// Whether `theirs` is of the same certificate authority and speaks a protocol of ours; the refusal names what differs,
    /// ours first.
    pub fn check(&self, theirs: &Self, authenticated: NodeId) -> Result<(), String> {
        if theirs.node != authenticated {
            return Err(format!("certificate of node {authenticated}, hello of node {}", theirs.node));
        }
        if theirs.protocol_min > self.protocol_max || theirs.protocol_max < self.protocol_min {
            return Err(format!(
                "we speak protocols {} to {}, node {} speaks {} to {}: upgrade the older one",
                self.protocol_min, self.protocol_max, theirs.node, theirs.protocol_min, theirs.protocol_max
            ));
        }
        if theirs.cluster != self.cluster {
            return Err(format!(
                "we are cluster {}, node {} is of {}",
                self.cluster, theirs.node, theirs.cluster
            ));
        }
        if theirs.group != self.group {
            return Err(format!("we are group {}, node {} is of {}", self.group, theirs.node, theirs.group));
        }
        Ok(())
    }
}

/// What stands for a configuration's origin. Never 0, which stands for none.
fn mark_of(id: ClusterUuid) -> u64 {
    let [first, second, third, fourth, ..] = id.to_bytes();
    (u64::from(u32::from_be_bytes([first, second, third, fourth])) & ORIGIN).max(BEGUN << 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> Hello {
        Hello {
            protocol_min: Version::V1,
            protocol_max: Version::V2,
            features: 0,
            cluster: ClusterId([1; 16]),
            node: NodeId(2),
            disk: DiskId([2; 16]),
            boot: 1,
            group: 0,
            bootstrap: [3; 32],
            terms: "nodes 1 2".into(),
        }
    }

    #[track_caller]
    fn refuse(change: impl FnOnce(&mut Hello), words: &[&str]) {
        let mut theirs = hello();
        change(&mut theirs);
        let refusal = hello().check(&theirs, NodeId(2)).expect_err("it differs");
        assert!(words.iter().all(|word| refusal.contains(word)), "{refusal}");
    }

    #[test]
    fn whoever_differs_is_told_how() {
        assert_eq!(hello().check(&hello(), NodeId(2)), Ok(()));
        refuse(|theirs| theirs.node = NodeId(3), &["certificate of node 2", "hello of node 3"]);
        refuse(|theirs| theirs.protocol_min = Version(3), &["1 to 2", "speaks 3 to"]);
        refuse(|theirs| theirs.protocol_max = Version(0), &["1 to 2", "to 0"]);
        refuse(|theirs| theirs.cluster = ClusterId([9; 16]), &["0101", "0909"]);
        refuse(|theirs| theirs.group = 4, &["group 0", "of 4"]);
    }

    #[test]
    fn by_which_disk_the_other_is_known_rides_beside_the_abilities() {
        let able = Hello { features: 5, ..hello() };
        assert_eq!(able.knows(), None);
        let knowing = able.clone().knowing(Some(DiskId([0xAB; 16])));
        assert_eq!((knowing.features, knowing.knows()), (0xABAB_ABAB_0000_0005, Some(DiskMark(0xABAB_ABAB))));
        assert_eq!(knowing.knowing(None), able);
    }

    /// A log of level 2 that began with these bytes.
    fn of_origin(hello: Hello, origin: u8) -> Hello {
        let first = Configuration::first(&[NodeId(1), NodeId(2)].into());
        let configuration = Configuration { cluster_version: Version::V2, origin: [origin; 32], ..first };
        hello.of_log(&configuration, &configuration)
    }

    #[test]
    fn protocol_2_says_whether_the_log_has_begun_and_where() {
        let (none, first) = (Configuration::first(&[].into()), Configuration::first(&[NodeId(1)].into()));
        let old = Hello { protocol_max: Version::V1, ..hello() };
        assert!(old.has_begun() && !old.remembers());
        let held_back = old.clone().of_log(&first, &first);
        assert_eq!(held_back, Hello { features: 1, ..old.clone() });
        assert!(held_back.remembers());
        let empty = hello().of_log(&none, &none);
        assert_eq!((empty.features, empty.has_begun(), empty.origin()), (0, false, None));
        let begun = hello().knowing(Some(DiskId([0xAB; 16]))).of_log(&first, &first);
        assert_eq!(
            (begun.features, begun.protocol_min.0, begun.has_begun()),
            (0xABAB_ABAB_0000_0001, 1, true)
        );
        let named = of_origin(old, 7);
        assert_eq!((named.features, named.protocol_min.0, named.protocol_max.0), (0x0007_0707, 2, 2));
        assert_eq!(of_origin(hello(), 0).features, 3, "an origin of zeros is one");
        let refusal = named.check(&held_back, NodeId(2)).unwrap_err();
        assert!(refusal.contains("upgrade the older one"), "{refusal}");
    }

    #[test]
    fn a_newer_member_that_still_speaks_ours_is_welcome() {
        let theirs =
            Hello { protocol_min: Version::V2, protocol_max: Version(9), features: 1 << 60, ..hello() };
        assert_eq!(hello().check(&theirs, NodeId(2)), Ok(()));
    }
}
