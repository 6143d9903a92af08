//! The first message on every connection between members: the sender's identity, its protocol versions, its cluster, and the disk
//! id that it knows for the receiver.

use std::fmt;

use serde::{Deserialize, Serialize};

use bytes::Bytes;
use raftmap_storage::types::{ClusterId, DiskId, NodeId};

use super::WireError;
use crate::codec::{self, text};
use crate::raft::Version;
use crate::raft::membership::configuration::{ClusterUuid, Configuration};

/// The bit in [`Hello::features`] that is set if the sender's log is not empty.
const BEGUN: u64 = 1;
/// The bits in [`Hello::features`] that tell origins apart; 0: none.
const ORIGIN: u64 = 0x000F_FFFE;
/// The bits in [`Hello::features`] that distinguish two runs with the same boot counter.
const MARK: u64 = 0xFFF0_0000;
/// Part of [`Hello::terms`] if the sender does not keep leadership. No bit of `features` is free, and releases up to 0.3.0
/// refuse a longer handshake, but only print this text.
const NO_LEAD: &str = "; keeps no leadership";
/// The end of [`Hello::terms`] if the sender supports protocol 4. Release 0.3.0 claims any cluster version that it finds in its log.
const READS_4: &str = "; reads version 4";
/// Maximum size of a hello in bytes.
pub(super) const HELLO_MAX: usize = 64 * 1024;

/// The message with which a member introduces itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The oldest protocol version that the sender supports.
    pub protocol_min: Version,
    /// The newest protocol version that the sender supports.
    pub protocol_max: Version,
    /// Bit 0: the sender's log is not empty. In protocol 2, bits 1 to 19: a part of its configuration's origin, or 0; bits 20 to
    /// 31: random for each run. The upper half: the [`DiskMark`] that the sender knows for the receiver, or 0. Version 0.1.0 sets
    /// no bits.
    pub features: u64,
    /// Its log's cluster.
    pub cluster: ClusterId,
    /// Its node id, which must match its certificate.
    pub node: NodeId,
    /// The id of its data directory.
    pub disk: DiskId,
    /// The boot counter: how many times it has been started from that directory.
    pub boot: u64,
    /// The Raft group; 0, the only one so far.
    pub group: u64,
    /// BLAKE3 of the bootstrap entry: equal on all members, or their logs differ from the first byte. A restored log has
    /// none, and puts its [`account`](Self::account) here.
    pub bootstrap: [u8; 32],
    /// The bootstrap settings (members and limits) as text, to print both sides of a mismatch. See also
    /// [`with_no_lead`](Self::with_no_lead).
    #[serde(with = "text")]
    pub terms: String,
}

/// A prefix of a data directory's random id ([`DiskId`]), long enough to tell directories apart and to name them in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskMark(u32);

impl DiskMark {
    /// The mark of a disk id.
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
    /// Sets the disk id that the sender knows for the receiver.
    pub fn knowing(self, disk: Option<DiskId>) -> Self {
        let mark = disk.map_or(0, |disk| u64::from(DiskMark::of(disk).0));
        Self { features: self.features & u64::from(u32::MAX) | mark << 32, ..self }
    }

    /// The mark of the disk id that the sender knows for the receiver, if they have met.
    pub fn knows(&self) -> Option<DiskMark> {
        Some(DiskMark((self.features >> 32) as u32)).filter(|mark| mark.0 != 0)
    }

    /// Sets the fields that describe the log, from its `newest` configuration and its `settled` one, which cannot be rolled back.
    pub fn of_log(self, newest: &Configuration, settled: &Configuration) -> Self {
        let cluster_version = settled.cluster_version;
        let begun = if newest.members.is_empty() { 0 } else { BEGUN };
        let origin = settled.cluster_id().map_or(0, mark_of);
        let protocol_max = self.protocol_max.max(cluster_version);
        Self {
            terms: [self.settings(), if protocol_max >= Version::V4 { READS_4 } else { "" }].concat(),
            protocol_min: self.protocol_min.max(cluster_version),
            protocol_max,
            features: self.features & !(BEGUN | ORIGIN) | begun | origin,
            ..self
        }
    }

    /// Sets the random mark of this run. Protocol 1 has none.
    pub fn marked(self, mark: u16) -> Self {
        let mark = if self.protocol_max.has_static_membership() {
            0
        } else {
            u64::from(mark) << MARK.trailing_zeros() & MARK
        };
        Self { features: self.features & !MARK | mark, ..self }
    }

    /// Announces whether the sender transfers leadership whenever it is elected.
    pub fn with_no_lead(self, no_lead: bool) -> Self {
        Self { terms: self.terms + if no_lead { NO_LEAD } else { "" }, ..self }
    }

    /// Whether the sender has announced that it does not keep leadership. Releases up to 0.3.0 never do.
    pub fn has_no_lead(&self) -> bool {
        self.settings().ends_with(NO_LEAD)
    }

    /// Whether the sender can read a log of cluster version 4, whatever its `protocol_max` claims.
    pub fn reads_version_4(&self) -> bool {
        self.terms.ends_with(READS_4)
    }

    /// The part of [`terms`](Self::terms) that is for people.
    pub fn settings(&self) -> &str {
        self.terms.strip_suffix(READS_4).unwrap_or(&self.terms)
    }

    /// Whether both hellos come from the same process: same disk id, boot counter and mark.
    pub fn is_of_one_start(&self, other: &Self) -> bool {
        (self.disk, self.boot, self.features & MARK) == (other.disk, other.boot, other.features & MARK)
    }

    /// Whether the sender's log has an entry. A node limited to protocol 1 writes its first entry before it connects.
    pub fn has_begun(&self) -> bool {
        self.protocol_max.has_static_membership() || self.features & BEGUN != 0
    }

    /// Whether the sender would report having met the receiver. Version 0.1.0 does not remember its peers.
    pub fn remembers(&self) -> bool {
        self.protocol_max.has_dynamic_membership() || self.features & BEGUN != 0
    }

    /// The bits that represent the origin of the sender's log, if it has one.
    pub fn origin(&self) -> Option<u64> {
        Some(self.features & ORIGIN)
            .filter(|origin| self.protocol_max.has_dynamic_membership() && *origin != 0)
    }

    /// Whether the sender's origin bits match this cluster id.
    pub fn is_of(&self, id: ClusterUuid) -> bool {
        self.origin() == Some(mark_of(id))
    }

    /// Encodes the message.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("hello", self, HELLO_MAX)
    }

    /// Decodes the message.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, HELLO_MAX)
            .map_err(|_| WireError::Malformed { what: "hello", length: bytes.len() })
    }

    /// Checks that `theirs` is of the same CA and shares a protocol version with ours. The error names what differs, ours first.
    pub fn check(&self, theirs: &Self, authenticated: NodeId) -> Result<(), String> {
        if theirs.node != authenticated {
            return Err(format!("certificate of node {authenticated}, hello of node {}", theirs.node));
        }
        if theirs.protocol_min > self.protocol_max || theirs.protocol_max < self.protocol_min {
            return Err(format!(
                "this node supports protocols {} to {}, node {} supports {} to {}: upgrade the older one, or raise its `NodeOptions::max_protocol`",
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

/// The bits that represent a configuration's origin. Never 0, which means no origin.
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
    fn protocol_4_is_confirmed_by_this_text() {
        let log = Configuration::first(&[].into());
        let of = |protocol_max| Hello { protocol_max, ..hello().with_no_lead(true) }.of_log(&log, &log);
        assert_eq!(of(Version::V4).terms, "nodes 1 2; keeps no leadership; reads version 4");
        assert!(of(Version::V4).has_no_lead() && of(Version::V4).reads_version_4());
        assert!(!of(Version::V3).reads_version_4());
    }

    #[test]
    fn no_lead_is_announced_by_this_text() {
        let plain = hello().with_no_lead(false);
        let announced = Hello::decode(&plain.clone().with_no_lead(true).encode().unwrap()).unwrap();
        assert_eq!(announced.terms, "nodes 1 2; keeps no leadership");
        assert_eq!([plain.has_no_lead(), announced.has_no_lead()], [false, true]);
    }

    #[test]
    fn whoever_differs_is_told_how() {
        assert_eq!(hello().check(&hello(), NodeId(2)), Ok(()));
        refuse(|theirs| theirs.node = NodeId(3), &["certificate of node 2", "hello of node 3"]);
        refuse(|theirs| theirs.protocol_min = Version(3), &["1 to 2", "supports 3 to"]);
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
        assert!(
            refusal.contains("upgrade the older one, or raise its `NodeOptions::max_protocol`"),
            "{refusal}"
        );
    }

    #[test]
    fn a_newer_member_that_still_speaks_ours_is_welcome() {
        let theirs =
            Hello { protocol_min: Version::V2, protocol_max: Version(9), features: 1 << 60, ..hello() };
        assert_eq!(hello().check(&theirs, NodeId(2)), Ok(()));
    }
}
