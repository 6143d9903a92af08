//! The hello: the first message on every connection between members.
//!
//! It says who the sender is, which protocol versions it supports, and which cluster its log belongs to. The receiver
//! uses it to refuse an incompatible peer, or a peer that runs on the wrong data directory.
//!
//! # Terms
//!
//! - A data directory is known by its disk id (see `replica::membership::peers`).
//! - The *protocol version* says what a member can read, and the *cluster version* what a log may hold: see [`Version`].
//! - A cluster has two identities. Its *name* (the field `cluster`, despite the type `ClusterId`) comes from its first
//!   certificate authority. Its cluster id (a `ClusterUuid`, see `replica::membership::cluster_id`) is stored in the
//!   configuration from cluster version 2 on.
//!
//! # Packed fields
//!
//! Every release must be able to decode the hello, if only to refuse it, so it cannot gain fields. Some facts are packed
//! into [`MemberHello::features`] instead:
//!
//! | bits | content |
//! |---|---|
//! | 0 | whether the sender's log has an entry |
//! | 1 to 19 | a fingerprint of the cluster id, or 0 for none |
//! | 20 to 31 | ignored |
//! | 32 to 63 | the [`DiskIdPrefix`] that the sender knows for the receiver, or 0 for none |
//!
//! For example, `0xAABBCCDD_000_45679` comes from a sender that has a log and the fingerprint `0x45678`, and knows the
//! receiver by a disk id that begins with `aabbccdd`.
//!
//! Two further flags are suffixes of [`MemberHello::settings_text`]. With both, the text reads
//! `nodes 1 2; keeps no leadership; reads version 4`. The order is fixed, so call [`MemberHello::with_no_lead`] before
//! [`MemberHello::with_log_state`].
//!
//! The methods of [`MemberHello`] hide both encodings.

use std::fmt;

use serde::{Deserialize, Serialize};

use bytes::Bytes;
use raftmap_storage::types::{ClusterId, DiskId, NodeId};

use super::WireError;
use crate::codec::{self, text};
use crate::raft::Version;
use crate::raft::membership::configuration::{ClusterUuid, Configuration};

/// The bit in [`MemberHello::features`] that is set if the sender's log is not empty.
const HELLO_HAS_LOG_BIT: u64 = 1;
/// The bits in [`MemberHello::features`] that hold a fingerprint of the cluster id. All are 0 if there is no id.
const HELLO_CLUSTER_ID_FINGERPRINT_MASK: u64 = 0x000F_FFFE;
/// The position in [`MemberHello::features`] of the receiver's [`DiskIdPrefix`], which fills the upper half.
const HELLO_RECEIVER_DISK_SHIFT: u32 = 32;
/// Appended to [`MemberHello::settings_text`] if the sender gives up leadership whenever it is elected.
const NO_LEAD_SETTINGS_SUFFIX: &str = "; keeps no leadership";
/// Appended last to [`MemberHello::settings_text`]. Release 0.8.0 refuses a hello without it.
const READS_VERSION_4_SUFFIX: &str = "; reads version 4";
/// The maximum size in bytes of a hello, a whole handshake, or a note between members.
pub(super) const MEMBER_HELLO_BYTES_MAX: usize = 64 * 1024;

/// The message with which a member introduces itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberHello {
    /// The cluster version of the sender's log, which the receiver must support. An empty log says 2, because release
    /// 0.8.0 would count on a node that says 1 to bootstrap a cluster with it.
    pub protocol_min: Version,
    /// The newest protocol version that the sender supports.
    pub protocol_max: Version,
    /// Bit fields, which the module's documentation lists.
    pub features: u64,
    /// The name of the sender's cluster, which is the id of its first certificate authority. This is not the random
    /// cluster id.
    pub cluster: ClusterId,
    /// The sender's node id, which must match its certificate.
    pub node: NodeId,
    /// The id of the sender's data directory.
    pub disk: DiskId,
    /// The boot counter: how many times the sender has been started from that directory.
    pub boot: u64,
    /// The Raft group. This is always 0, because a cluster has a single group.
    pub group: u64,
    /// The BLAKE3 hash of the log's first entry, the bootstrap entry. Members whose hashes differ have unrelated logs.
    pub bootstrap: [u8; 32],
    /// The bootstrap settings (members and limits) as text, so that an error can show both sides of a mismatch.
    /// Suffixes carry two flags, which the module's documentation lists.
    #[serde(with = "text")]
    pub settings_text: String,
}

/// A prefix of a data directory's random id ([`DiskId`]), long enough to tell directories apart and to name them in messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskIdPrefix(u32);

impl DiskIdPrefix {
    /// Returns the first four bytes of `disk`.
    pub fn of(disk: DiskId) -> Self {
        let [first, second, third, fourth, ..] = disk.0;
        Self(u32::from_be_bytes([first, second, third, fourth]))
    }
}

impl fmt::Display for DiskIdPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl MemberHello {
    /// Sets the disk id that the sender knows for the receiver. From it, a receiver can tell that its data directory
    /// has been replaced.
    pub fn with_receiver_disk(self, disk: Option<DiskId>) -> Self {
        let prefix = disk.map_or(0, |disk| u64::from(DiskIdPrefix::of(disk).0));
        let other_bits = self.features & u64::from(u32::MAX);
        Self { features: other_bits | (prefix << HELLO_RECEIVER_DISK_SHIFT), ..self }
    }

    /// Returns the prefix of the disk id that the sender knows for the receiver, or `None` if it knows none.
    pub fn receiver_disk(&self) -> Option<DiskIdPrefix> {
        let prefix = (self.features >> HELLO_RECEIVER_DISK_SHIFT) as u32;
        if prefix == 0 { None } else { Some(DiskIdPrefix(prefix)) }
    }

    /// Sets the fields that describe the sender's log. `newest` is the log's newest configuration, and `settled` is the
    /// newest one that can no longer be rolled back.
    pub fn with_log_state(self, newest: &Configuration, settled: &Configuration) -> Self {
        // The configuration of an empty log has no members.
        let has_log_bit = if newest.members.is_empty() { 0 } else { HELLO_HAS_LOG_BIT };
        let fingerprint = settled.cluster_id().map_or(0, fingerprint_of_cluster_id);
        let other_bits = self.features & !(HELLO_HAS_LOG_BIT | HELLO_CLUSTER_ID_FINGERPRINT_MASK);
        let features = other_bits | has_log_bit | fingerprint;

        let settings_text = [self.readable_settings(), READS_VERSION_4_SUFFIX].concat();
        Self { features, settings_text, ..self }
    }

    /// Announces whether the sender transfers leadership whenever it is elected. Call this once, and before
    /// [`Self::with_log_state`], whose suffix must come last.
    pub fn with_no_lead(self, no_lead: bool) -> Self {
        let suffix = if no_lead { NO_LEAD_SETTINGS_SUFFIX } else { "" };
        Self { settings_text: self.settings_text + suffix, ..self }
    }

    /// Returns whether the sender has announced that it gives up leadership.
    pub fn declines_leadership(&self) -> bool {
        self.readable_settings().ends_with(NO_LEAD_SETTINGS_SUFFIX)
    }

    /// Returns [`settings_text`](Self::settings_text) for display, without the suffix that announces version 4. The
    /// suffix about leadership stays.
    pub fn readable_settings(&self) -> &str {
        self.settings_text.strip_suffix(READS_VERSION_4_SUFFIX).unwrap_or(&self.settings_text)
    }

    /// Returns whether the sender's log has an entry.
    pub fn has_log(&self) -> bool {
        self.features & HELLO_HAS_LOG_BIT != 0
    }

    /// Returns the fingerprint of the sender's cluster id, or `None` if its configuration has no id.
    pub fn cluster_id_fingerprint(&self) -> Option<u64> {
        let fingerprint = self.features & HELLO_CLUSTER_ID_FINGERPRINT_MASK;
        (fingerprint != 0).then_some(fingerprint)
    }

    /// Returns whether the sender's fingerprint matches the cluster id `id`.
    pub fn matches_cluster_id(&self, id: ClusterUuid) -> bool {
        self.cluster_id_fingerprint() == Some(fingerprint_of_cluster_id(id))
    }

    /// Encodes the hello.
    pub fn encode(&self) -> Result<Bytes, WireError> {
        super::encode("hello", self, MEMBER_HELLO_BYTES_MAX)
    }

    /// Decodes a hello.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        codec::decode(bytes, MEMBER_HELLO_BYTES_MAX)
            .map_err(|_| WireError::Malformed { what: "hello", length: bytes.len() })
    }

    /// Checks that this node and the sender of `theirs` can read each other's entries. The error is logged by both.
    pub fn check_version(&self, theirs: &Self) -> Result<(), String> {
        let own = self.node;
        let peer = theirs.node;
        let release = env!("CARGO_PKG_VERSION");

        let needed = self.protocol_min;
        if theirs.protocol_max < needed {
            return Err(format!(
                "node {peer} supports protocol {} at most, and node {own} (release {release}) needs protocol {needed}: restart \
                 node {peer} with release {release}, and without a limit on its protocol",
                theirs.protocol_max
            ));
        }

        if theirs.protocol_min > self.protocol_max {
            return Err(format!(
                "node {peer} needs protocol {}, and node {own} (release {release}) supports protocol {} at most: upgrade \
                 node {own}",
                theirs.protocol_min, self.protocol_max
            ));
        }
        Ok(())
    }

    /// Checks a peer's hello, `theirs`, against this node's. The peer must be the node `authenticated` that its
    /// certificate names, and have the same cluster name and group. The error
    /// describes the difference, with this node's value first.
    pub fn check_compatible(&self, theirs: &Self, authenticated: NodeId) -> Result<(), String> {
        if theirs.node != authenticated {
            return Err(format!("certificate of node {authenticated}, hello of node {}", theirs.node));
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

/// Returns 19 bits of the cluster id, in their position within [`MemberHello::features`]. The result is never 0, which
/// would mean that there is no id.
fn fingerprint_of_cluster_id(id: ClusterUuid) -> u64 {
    let [first, second, third, fourth, ..] = id.to_bytes();
    let prefix = u64::from(u32::from_be_bytes([first, second, third, fourth]));

    // This is the value that has only the mask's lowest bit set.
    let lowest_nonzero: u64 = 1 << HELLO_CLUSTER_ID_FINGERPRINT_MASK.trailing_zeros();
    (prefix & HELLO_CLUSTER_ID_FINGERPRINT_MASK).max(lowest_nonzero)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello() -> MemberHello {
        MemberHello {
            protocol_min: Version(1),
            protocol_max: Version::PROTOCOL,
            features: 0,
            cluster: ClusterId([1; 16]),
            node: NodeId(2),
            disk: DiskId([2; 16]),
            boot: 1,
            group: 0,
            bootstrap: [3; 32],
            settings_text: "nodes 1 2".into(),
        }
    }

    #[track_caller]
    fn check_refused(change: impl FnOnce(&mut MemberHello), text: &[&str]) {
        let mut theirs = hello();
        change(&mut theirs);
        let refusal = hello().check_compatible(&theirs, NodeId(2)).expect_err("the hello differs");
        assert!(text.iter().all(|word| refusal.contains(word)), "{refusal}");
    }

    #[test]
    fn a_hello_ends_its_settings_text_with_a_fixed_suffix() {
        let log = Configuration::from_bootstrap_voters(&[].into());
        let hello = hello().with_no_lead(true).with_log_state(&log, &log);
        assert_eq!(hello.settings_text, "nodes 1 2; keeps no leadership; reads version 4");
        assert!(hello.declines_leadership());
    }

    #[test]
    fn a_hello_announces_no_lead_by_a_fixed_suffix_of_its_settings_text() {
        let plain = hello().with_no_lead(false);
        let announced = MemberHello::decode(&plain.clone().with_no_lead(true).encode().unwrap()).unwrap();
        assert_eq!(announced.settings_text, "nodes 1 2; keeps no leadership");
        assert_eq!([plain.declines_leadership(), announced.declines_leadership()], [false, true]);
    }

    #[test]
    fn an_incompatible_hello_is_refused_with_the_values_of_both_sides() {
        assert_eq!(hello().check_compatible(&hello(), NodeId(2)), Ok(()));
        check_refused(|theirs| theirs.node = NodeId(3), &["certificate of node 2", "hello of node 3"]);
        check_refused(|theirs| theirs.cluster = ClusterId([9; 16]), &["0101", "0909"]);
        check_refused(|theirs| theirs.group = 4, &["group 0", "of 4"]);
    }

    #[test]
    fn the_receivers_disk_id_is_set_in_a_hello_without_changing_other_feature_bits() {
        let able = MemberHello { features: 5, ..hello() };
        assert_eq!(able.receiver_disk(), None);
        let knowing = able.clone().with_receiver_disk(Some(DiskId([0xAB; 16])));
        assert_eq!(
            (knowing.features, knowing.receiver_disk()),
            (0xABAB_ABAB_0000_0005, Some(DiskIdPrefix(0xABAB_ABAB)))
        );
        assert_eq!(knowing.with_receiver_disk(None), able);
    }

    /// A log at cluster version 2 that began with these bytes.
    fn hello_with_origin(hello: MemberHello, origin: u8) -> MemberHello {
        let first = Configuration::from_bootstrap_voters(&[NodeId(1), NodeId(2)].into());
        let configuration = Configuration { origin: [origin; 32], ..first };
        let mut configuration = configuration;
        configuration.members.values_mut().for_each(|member| member.disk = DiskId([1; 16]));
        hello.with_log_state(&configuration, &configuration)
    }

    #[test]
    fn a_hello_shows_whether_the_log_is_empty_and_its_origin() {
        let none = Configuration::from_bootstrap_voters(&[].into());
        let first = Configuration::from_bootstrap_voters(&[NodeId(1)].into());
        let empty = hello().with_log_state(&none, &none);
        assert_eq!((empty.features, empty.has_log(), empty.cluster_id_fingerprint()), (0, false, None));
        let begun = hello().with_receiver_disk(Some(DiskId([0xAB; 16]))).with_log_state(&first, &first);
        assert_eq!((begun.features, begun.protocol_min.0, begun.has_log()), (0xABAB_ABAB_0000_0001, 1, true));
        let named = hello_with_origin(hello(), 7);
        assert_eq!((named.features, named.protocol_min.0, named.protocol_max.0), (0x0007_0707, 2, 7));
        assert_eq!(hello_with_origin(hello(), 0).features, 3, "an origin of zeros is still an origin");
    }

    #[test]
    fn a_hello_is_accepted_only_with_a_protocol_in_common() {
        let check = |min, max| {
            let theirs = MemberHello {
                protocol_min: Version(min),
                protocol_max: Version(max),
                features: 1 << 60,
                ..hello()
            };
            hello().check_version(&theirs)
        };
        assert_eq!([check(1, 6), check(6, 9)], [Ok(()), Ok(())]);
        assert!(
            check(1, 5)
                .is_err_and(|why| why.contains("protocol 5 at most") && why.contains("needs protocol 6"))
        );
        assert!(
            check(8, 9)
                .is_err_and(|why| why.contains("needs protocol 8") && why.contains("protocol 7 at most"))
        );
    }
}
