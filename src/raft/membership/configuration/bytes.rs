//! The binary encoding of a cluster [`Configuration`], as log entries and snapshots store it.
//!
//! The encoding is canonical: equal configurations have equal bytes, and the decoder accepts only what the encoder
//! writes, apart from a lower [cluster version](CLUSTER_VERSION). Both directions also validate the configuration, so an
//! invalid configuration can neither enter a log nor be
//! read from one.
//!
//! The fields appear in the order below, with nothing after them. Integers are little-endian, and every list is sorted
//! by id or key.
//!
//! | part                          | fields, with their sizes in bytes                                      |
//! |-------------------------------|------------------------------------------------------------------------|
//! | header                        | entry kind (1), format version (1)                                     |
//! | cluster                       | cluster version (2), restore epoch (4), origin (32)                    |
//! | members                       | count (2), then for each: id (8), role (1), id to replace (8), record  |
//! | outgoing voters               | count (2), then for each: id (8), and a record unless it is a member   |
//! | ids of removed nodes          | count (2), then 8 each                                                 |
//! | keys of revoked certificates  | count (2), then 32 each                                                |
//! | quota                         | format version 2: 8. Format version 3: count (2) of 0 or 1, then 8     |
//! | leaderships                   | only in format version 3: count (2), then first index (8) and id (8)   |
//!
//! A *record* consists of the id of the node's data directory (16), the length of its address (1), and the address as
//! text. The id to replace is 0 unless a joining member replaces a voter.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{BufMut, Bytes, BytesMut};
use raftmap_storage::types::{DiskId, Index, NodeId};

use super::{Address, BAN_LIST_MAX, Configuration, MEMBERS_MAX, Member, Role, WILDCARD_DISK_ID};
use crate::raft::entry::CONFIGURATION;
use crate::raft::{Leadership, Leaderships, SNAPSHOT_LEADERSHIPS_MAX};

/// The format version of a configuration without a quota.
const FORMAT_VERSION_WITHOUT_QUOTA: u8 = 1;
/// The format version that adds the quota. It is written only if a quota is set.
const FORMAT_VERSION_WITH_QUOTA: u8 = 2;
/// The newest format version, which adds leaderships. It is written only if there are any.
const CONFIGURATION_FORMAT_VERSION: u8 = 3;
/// The number that every configuration is written with. A release refuses a higher one, because the entries after that
/// configuration may be beyond it. A lower one means the same as this one, since entries never change their meaning.
pub const CLUSTER_VERSION: u16 = 8;
/// An upper bound on the size of an encoded configuration, in bytes.
pub const CONFIGURATION_BYTES_MAX: usize = 32 * 1024;

// The byte that encodes each role.
const VOTER_ROLE_TAG: u8 = 1;
const LEARNER_ROLE_TAG: u8 = 2;
const JOINING_ROLE_TAG: u8 = 3;

/// Why a configuration cannot be decoded or encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigurationError {
    /// The configuration has an unknown format version, so a later release has written it.
    #[error(
        "the cluster configuration has format {0}, and this node reads format {CONFIGURATION_FORMAT_VERSION}: upgrade this node"
    )]
    Version(u8),
    /// The configuration has a cluster version of a later release.
    #[error(
        "the data has cluster version {0}, and this node reads up to {CLUSTER_VERSION}: upgrade this node"
    )]
    ClusterVersion(u16),
    /// The configuration is invalid in every version. Holds the rule that it breaks.
    #[error("the encoded cluster configuration is malformed: {0}")]
    Malformed(&'static str),
}

use ConfigurationError::Malformed;

impl Configuration {
    /// Encodes the configuration as an entry's payload.
    ///
    /// # Errors
    /// If the configuration is invalid.
    pub fn encode(&self) -> Result<Bytes, ConfigurationError> {
        self.check()?;

        let format_version = match (&self.leaderships, self.quota) {
            (Some(_), _) => CONFIGURATION_FORMAT_VERSION,
            (None, Some(_)) => FORMAT_VERSION_WITH_QUOTA,
            (None, None) => FORMAT_VERSION_WITHOUT_QUOTA,
        };
        let mut bytes = BytesMut::new();
        bytes.put_slice(&[CONFIGURATION, format_version]);
        bytes.put_u16_le(CLUSTER_VERSION);
        bytes.put_u32_le(self.era);
        bytes.put_slice(&self.origin);

        put_count(&mut bytes, self.members.len());
        for (id, member) in &self.members {
            let (role, replacing) = match member.role {
                Role::Voter => (VOTER_ROLE_TAG, None),
                Role::Learner => (LEARNER_ROLE_TAG, None),
                Role::Joining { replacing } => (JOINING_ROLE_TAG, replacing),
            };
            bytes.put_u64_le(id.0);
            bytes.put_u8(role);
            bytes.put_u64_le(replacing.map_or(0, |id| id.0));
            encode_member_record(&mut bytes, member);
        }

        // An outgoing voter that is still a member already has its record above.
        put_count(&mut bytes, self.outgoing.len());
        for (id, voter) in &self.outgoing {
            bytes.put_u64_le(id.0);
            if !self.members.contains_key(id) {
                encode_member_record(&mut bytes, voter);
            }
        }

        put_count(&mut bytes, self.closed.len());
        for id in self.closed.iter() {
            bytes.put_u64_le(id.0);
        }

        put_count(&mut bytes, self.revoked.len());
        for key in self.revoked.iter() {
            bytes.put_slice(key);
        }

        if self.leaderships.is_some() {
            put_count(&mut bytes, usize::from(self.quota.is_some()));
        }
        if let Some(quota) = &self.quota {
            bytes.put_u64_le(*quota);
        }

        if let Some(leaderships) = &self.leaderships {
            put_count(&mut bytes, leaderships.as_slice().len());
            for Leadership { first, id } in leaderships.as_slice() {
                bytes.put_u64_le(first.0);
                bytes.put_u64_le(*id);
            }
        }

        Ok(bytes.freeze())
    }

    /// Decodes the payload of a configuration entry.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] writes.
    pub fn decode(payload: &[u8]) -> Result<Self, ConfigurationError> {
        let mut input = ConfigurationDecoder(payload);
        if input.array()? != [CONFIGURATION] {
            return Err(Malformed("another kind of entry"));
        }

        let [version] = input.array()?;
        if !(FORMAT_VERSION_WITHOUT_QUOTA..=CONFIGURATION_FORMAT_VERSION).contains(&version) {
            return Err(ConfigurationError::Version(version));
        }

        let cluster_version = u16::from_le_bytes(input.array()?);
        if cluster_version > CLUSTER_VERSION {
            return Err(ConfigurationError::ClusterVersion(cluster_version));
        }
        if cluster_version < 2 {
            return Err(Malformed("cluster version 1 has only a bootstrap entry"));
        }

        let era = u32::from_le_bytes(input.array()?);
        let origin = input.array()?;
        let members =
            input.read_sorted_map(MEMBERS_MAX, |input| Ok((input.read_node_id()?, input.read_member()?)))?;
        let outgoing = input.read_sorted_map(MEMBERS_MAX, |input| input.read_outgoing_voter(&members))?;
        let closed = input.read_sorted_set(BAN_LIST_MAX, |input| input.read_node_id())?;
        let revoked = input.read_sorted_set(BAN_LIST_MAX, |input| input.array::<32>())?;
        let quota = match version {
            FORMAT_VERSION_WITHOUT_QUOTA => None,
            FORMAT_VERSION_WITH_QUOTA => Some(input.read_u64()?),
            _ => input.read_sorted_set(1, ConfigurationDecoder::read_u64)?.pop_first(),
        };
        let has_leaderships = version == CONFIGURATION_FORMAT_VERSION;
        let leaderships = if has_leaderships { Some(input.read_leaderships()?) } else { None };

        if !input.0.is_empty() {
            return Err(Malformed("bytes after its end"));
        }

        let configuration = Self { era, origin, members, outgoing, closed, revoked, quota, leaderships };
        configuration.check()?;
        Ok(configuration)
    }

    /// Checks the rules that hold for every configuration, independent of its predecessor.
    fn check(&self) -> Result<(), ConfigurationError> {
        let ids = || self.members.keys().chain(self.outgoing.keys()).chain(&self.closed);
        let nodes = || self.members_and_leaving_voters().map(|(_, member)| member);
        let is_unchanged = |(id, voter): (&NodeId, &Member)| {
            voter.role == Role::Voter && self.members.get(id).is_none_or(|member| member == voter)
        };

        // Each rule is a condition that must hold, and the message for when it does not.
        let rules = [
            (nodes().count() <= MEMBERS_MAX, "more nodes than can be members"),
            (
                self.closed.len() <= BAN_LIST_MAX && self.revoked.len() <= BAN_LIST_MAX,
                "too many removed nodes or revoked keys",
            ),
            (self.voters().next().is_some(), "no voters"),
            (ids().all(|id| *id != NodeId(0)), "a node without an id"),
            (nodes().all(|member| member.disk != WILDCARD_DISK_ID), "a member without a disk id"),
            (nodes().all(|member| member.address.is_some()), "a member without an address"),
            (self.outgoing.iter().all(is_unchanged), "an outgoing voter differs from its member entry"),
            (self.closed.iter().all(|id| !self.members.contains_key(id)), "a removed node that is a member"),
        ];

        match rules.into_iter().find(|(holds, _)| !holds) {
            Some((_, broken)) => Err(Malformed(broken)),
            None => Ok(()),
        }
    }
}

/// Writes the length of a list.
fn put_count(bytes: &mut BytesMut, count: usize) {
    bytes.put_u16_le(count as u16); // at most BAN_LIST_MAX
}

/// Writes a member's disk id and address.
fn encode_member_record(bytes: &mut BytesMut, member: &Member) {
    let address = member.address.as_ref().map_or("", Address::as_str);
    bytes.put_slice(&member.disk.0);
    bytes.put_u8(address.len() as u8); // an address has at most 255 bytes
    bytes.put_slice(address.as_bytes());
}

/// A cursor over an encoded configuration, which holds the bytes that have not been decoded yet.
struct ConfigurationDecoder<'a>(&'a [u8]);

impl ConfigurationDecoder<'_> {
    /// Consumes the next `N` bytes as an array.
    fn array<const N: usize>(&mut self) -> Result<[u8; N], ConfigurationError> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(Malformed("it ends early"))?;
        self.0 = rest;
        Ok(*taken)
    }

    fn read_u64(&mut self) -> Result<u64, ConfigurationError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    fn read_leaderships(&mut self) -> Result<Leaderships, ConfigurationError> {
        let ids = self
            .read_sorted_map(SNAPSHOT_LEADERSHIPS_MAX, |input| Ok((input.read_u64()?, input.read_u64()?)))?;
        let list = ids.into_iter().map(|(first, id)| Leadership { first: Index(first), id });
        Leaderships::new(list.collect()).ok_or(Malformed("no leaderships"))
    }

    fn read_node_id(&mut self) -> Result<NodeId, ConfigurationError> {
        Ok(NodeId(u64::from_le_bytes(self.array()?)))
    }

    /// Reads the fields that follow a member's id: its role, the id that it replaces, and its record.
    fn read_member(&mut self) -> Result<Member, ConfigurationError> {
        let [role] = self.array()?;
        let replacing = Some(self.read_node_id()?).filter(|id| *id != NodeId(0));
        let role = match (role, replacing) {
            (VOTER_ROLE_TAG, None) => Role::Voter,
            (LEARNER_ROLE_TAG, None) => Role::Learner,
            (JOINING_ROLE_TAG, replacing) => Role::Joining { replacing },
            _ => return Err(Malformed("an unknown role")),
        };

        self.read_member_record(role)
    }

    /// Reads an outgoing voter. A voter that is also in `members` is encoded by its id alone.
    fn read_outgoing_voter(
        &mut self,
        members: &BTreeMap<NodeId, Member>,
    ) -> Result<(NodeId, Member), ConfigurationError> {
        let id = self.read_node_id()?;
        let voter = match members.get(&id) {
            Some(member) => member.clone(),
            None => self.read_member_record(Role::Voter)?,
        };
        Ok((id, voter))
    }

    /// Reads the disk id and address of a member with this role.
    fn read_member_record(&mut self, role: Role) -> Result<Member, ConfigurationError> {
        let disk = DiskId(self.array()?);

        let [length] = self.array()?;
        let (address, rest) =
            self.0.split_at_checked(usize::from(length)).ok_or(Malformed("it ends early"))?;
        self.0 = rest;

        let address = std::str::from_utf8(address).ok().and_then(|text| Address::parse_stored(text).ok());
        Ok(Member { disk, role, address: Some(address.ok_or(Malformed("no address"))?) })
    }

    /// Reads a two-byte count of at most `count_max`, and then that many ascending keys with `read`.
    fn read_sorted_set<K: Ord>(
        &mut self,
        count_max: usize,
        read: impl Fn(&mut Self) -> Result<K, ConfigurationError>,
    ) -> Result<BTreeSet<K>, ConfigurationError> {
        let pairs = self.read_sorted_map(count_max, |input| Ok((read(input)?, ())))?;
        Ok(pairs.into_keys().collect())
    }

    /// Reads a two-byte count of at most `count_max`, and then that many pairs with `read`. The keys must ascend.
    fn read_sorted_map<K: Ord, V>(
        &mut self,
        count_max: usize,
        read: impl Fn(&mut Self) -> Result<(K, V), ConfigurationError>,
    ) -> Result<BTreeMap<K, V>, ConfigurationError> {
        let count = usize::from(u16::from_le_bytes(self.array()?));
        if count > count_max {
            return Err(Malformed("a list is too long"));
        }

        let mut pairs = BTreeMap::new();
        for _ in 0..count {
            let (key, value) = read(self)?;
            if pairs.last_key_value().is_some_and(|(last, _)| *last >= key) {
                return Err(Malformed("a list out of order"));
            }
            pairs.insert(key, value);
        }

        Ok(pairs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(disk: u8, role: Role, address: &str) -> Member {
        Member { disk: DiskId([disk; 16]), role, address: Some(address.parse().unwrap()) }
    }

    /// One voter, and nothing else.
    fn one_voter_configuration() -> Configuration {
        Configuration {
            era: 0,
            origin: [7; 32],
            members: [(NodeId(1), member(0xd1, Role::Voter, "a:1"))].into(),
            outgoing: BTreeMap::new(),
            closed: BTreeSet::new(),
            revoked: BTreeSet::new(),
            leaderships: None,
            quota: None,
        }
    }

    /// A configuration with every field in use.
    fn full_configuration() -> Configuration {
        let joining = |id| Role::Joining { replacing: Some(NodeId(id)) };
        let mut configuration = Configuration { era: 1, ..one_voter_configuration() };
        configuration.members.insert(NodeId(2), member(0xd2, Role::Learner, "b:2"));
        configuration.members.insert(NodeId(0x0303), member(0xd3, joining(1), "c:3"));
        configuration.outgoing = configuration.incoming_voters();
        configuration.outgoing.insert(NodeId(4), member(0xd4, Role::Voter, "d:4"));
        configuration.closed = [NodeId(4)].into();
        configuration.revoked = [[0xee; 32]].into();
        configuration
    }

    fn id(id: u16) -> Vec<u8> {
        [&id.to_le_bytes()[..], &[0; 6]].concat()
    }

    #[test]
    fn configuration_encoding_matches_the_golden_bytes() {
        let check = |configuration: &Configuration, golden: &[&[u8]]| {
            let bytes = configuration.encode().unwrap();
            assert_eq!(bytes, golden.concat());
            assert_eq!(Configuration::decode(&bytes).as_ref(), Ok(configuration));
        };
        let one_voter: &[&[u8]] = &[&id(1), &[1], &id(0), &[0xd1; 16], &[3], b"a:1"];
        let begins: &[&[u8]] = &[&[3, 1, 8, 0, 0, 0, 0, 0], &[7; 32], &[1, 0]];
        check(&one_voter_configuration(), &[begins, one_voter, &[&[0, 0], &[0, 0], &[0, 0]]].concat());
        let begins: &[&[u8]] = &[&[3, 2, 8, 0, 0, 0, 0, 0], &[7; 32], &[1, 0]];
        let with_quota = Configuration { quota: Some(0x0908), ..one_voter_configuration() };
        check(&with_quota, &[begins, one_voter, &[&[0, 0], &[0, 0], &[0, 0], &id(0x0908)]].concat());
        let begins: &[&[u8]] = &[&[3, 1, 8, 0, 1, 0, 0, 0], &[7; 32], &[3, 0]];
        let learner: &[&[u8]] = &[&id(2), &[2], &id(0), &[0xd2; 16], &[3], b"b:2"];
        let joining: &[&[u8]] = &[&id(0x0303), &[3], &id(1), &[0xd3; 16], &[3], b"c:3"];
        let outgoing: &[&[u8]] = &[&[2, 0], &id(1), &id(4), &[0xd4; 16], &[3], b"d:4"];
        let barred: &[&[u8]] = &[&[1, 0], &id(4), &[1, 0], &[0xee; 32]];
        check(&full_configuration(), &[begins, one_voter, learner, joining, outgoing, barred].concat());
    }

    #[test]
    fn a_truncated_or_extended_configuration_is_refused() {
        let bytes = full_configuration().encode().unwrap();
        for length in 0..bytes.len() {
            assert_eq!(
                Configuration::decode(&bytes[..length]),
                Err(Malformed("it ends early")),
                "cut to {length}"
            );
        }
        let longer = [&bytes[..], &[0]].concat();
        assert_eq!(Configuration::decode(&longer), Err(Malformed("bytes after its end")));
    }

    #[test]
    fn a_flipped_bit_is_refused_or_decodes_to_a_different_configuration() {
        let bytes = full_configuration().encode().unwrap();
        for (at, bit) in (0..bytes.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut changed = bytes.to_vec();
            changed[at] ^= 1 << bit;
            if let Ok(configuration) = Configuration::decode(&changed) {
                assert_ne!(configuration, full_configuration(), "bit {bit} of byte {at}");
                assert_eq!(configuration.encode().unwrap(), changed, "bit {bit} of byte {at}");
            }
        }
    }

    #[test]
    fn an_invalid_configuration_is_refused_by_encoder_and_decoder() {
        let check = |change: fn(&mut Configuration), expected| {
            let mut configuration = full_configuration();
            change(&mut configuration);
            assert_eq!(configuration.encode(), Err(Malformed(expected)));
        };
        check(
            |configuration| {
                configuration.members.remove(&NodeId(1));
            },
            "no voters",
        );
        check(
            |configuration| {
                configuration.closed.insert(NodeId(0));
            },
            "a node without an id",
        );
        check(
            |configuration| {
                configuration.closed.insert(NodeId(2));
            },
            "a removed node that is a member",
        );
        check(
            |configuration| {
                configuration.outgoing.insert(NodeId(1), member(9, Role::Voter, "a:1"));
            },
            "an outgoing voter differs from its member entry",
        );
        check(
            |configuration| {
                configuration.outgoing.insert(NodeId(5), member(0, Role::Voter, "e:5"));
            },
            "a member without a disk id",
        );
        check(
            |configuration| configuration.members.values_mut().for_each(|member| member.address = None),
            "a member without an address",
        );
        check(
            |configuration| configuration.closed = (5..5 + 257).map(NodeId).collect(),
            "too many removed nodes or revoked keys",
        );
        check(
            |configuration| {
                configuration.outgoing =
                    (5..5 + 62).map(|id| (NodeId(id), member(9, Role::Voter, "e:5"))).collect()
            },
            "more nodes than can be members",
        );
    }

    #[test]
    fn an_earlier_cluster_version_means_the_present_one_and_a_later_one_is_refused() {
        let with_byte = |at: usize, byte: u8| {
            let mut bytes = one_voter_configuration().encode().unwrap().to_vec();
            bytes[at] = byte;
            Configuration::decode(&bytes)
        };
        assert!((2..=8).all(|version| with_byte(2, version) == Ok(one_voter_configuration())));
        assert_eq!(with_byte(2, 9), Err(ConfigurationError::ClusterVersion(9)));
        assert_eq!(with_byte(1, 4), Err(ConfigurationError::Version(4)));
    }

    #[test]
    fn leaderships_follow_the_quota_in_format_3() {
        let plain = one_voter_configuration();
        let leaderships = Some(Leadership { first: Index(4), id: 0x0607 }.into());
        let list = [1, 0, 4, 0, 0, 0, 0, 0, 0, 0, 7, 6, 0, 0, 0, 0, 0, 0];

        for (quota, encoded) in [(None, &[0, 0][..]), (Some(9), &[1, 0, 9, 0, 0, 0, 0, 0, 0, 0])] {
            let configuration = Configuration { quota, leaderships: leaderships.clone(), ..plain.clone() };
            let golden = [&[3, 3], &plain.encode().unwrap()[2..], encoded, &list].concat();
            assert_eq!(configuration.encode().unwrap(), golden);
            assert_eq!(Configuration::decode(&golden), Ok(configuration));
            assert!((0..golden.len()).all(|length| Configuration::decode(&golden[..length]).is_err()));
        }
    }

    #[test]
    fn the_largest_configuration_fits_the_size_limit() {
        let address = format!("{}:65535", "a".repeat(249));
        let mut configuration = one_voter_configuration();
        configuration.members =
            (1..=64).map(|id| (NodeId(id), member(id as u8, Role::Voter, &address))).collect();
        configuration.outgoing = configuration.incoming_voters();
        configuration.closed = (65..65 + 256).map(NodeId).collect();
        configuration.revoked = (0..=255).map(|key| [key; 32]).collect();
        configuration.quota = Some(1);
        let leaderships = (0..SNAPSHOT_LEADERSHIPS_MAX as u64).map(|id| Leadership { first: Index(id), id });
        configuration.leaderships = Leaderships::new(leaderships.collect());
        let bytes = configuration.encode().unwrap();
        assert!(bytes.len() <= CONFIGURATION_BYTES_MAX, "{} bytes", bytes.len());
        assert_eq!(Configuration::decode(&bytes), Ok(configuration));
    }
}
