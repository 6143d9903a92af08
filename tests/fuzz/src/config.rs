//! Settings and identities: sizes, durations and member lists on the command line, a node's settings, names, certificates, and
//! hellos. Nothing panics, accepted input round-trips, a member of another cluster or with other limits is refused, and no
//! certificate has two names.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use raftmap::raft::membership::configuration::{ClusterUuid, Configuration, Member, Role};
use raftmap::raft::membership::request::JoinerWantedRole;
use raftmap::raft::{PersistedRaftState, Raft};
use raftmap::replica::membership::{
    LocalHandshake, Membership, MembershipSettings, NewCluster, PeerAdmission, RecoveredMembership,
};
use raftmap::settings::{Limits, Timing};
use raftmap::wire::hello::{MemberHello, NodeProcess};
use raftmap::{NodeConfig, NodeOptions};
use raftmap_net::identity::read_certificate;
use raftmap_net::{CertificateName, CertificateRole};
use raftmap_storage::types::{ClusterId, DiskId, Index, NodeId};

use crate::input::Input;
use crate::{memory, raft_step};

#[path = "../../../src/cli/args/duration.rs"]
mod duration;
#[path = "../../../src/cli/args/members.rs"]
mod members;
#[path = "../../../src/cli/args/size.rs"]
mod size;

/// Input: a byte that selects the check, then that check's input.
pub(crate) fn config(data: &[u8]) {
    let Some((&kind, bytes)) = data.split_first() else { return };
    match kind % 8 {
        0 => text(bytes, check_size),
        1 => text(bytes, check_duration),
        2 => text(bytes, check_member_list),
        3 => settings(Input::new(bytes)),
        4 => text(bytes, name),
        5 | 6 => certificate(bytes),
        _ => hellos(Input::new(bytes)),
    }
}

fn text(bytes: &[u8], read: fn(&str)) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    memory::within(8 * text.len() + memory::SLACK, "a word of the command line", || read(text));
}

fn check_size(text: &str) {
    let Ok(bytes) = size::parse_byte_size(text) else { return };
    let shown = size::format_bytes(bytes);
    if !shown.contains('.') {
        assert_eq!(size::parse_byte_size(&shown), Ok(bytes), "{text} is shown as {shown}");
    }
    assert_eq!(size::parse_size_limit(text), Ok(size::SizeLimit(Some(bytes))));
    match size::parse_size_with_unit::<1_024>(text) {
        Ok(same) => assert_eq!(same, bytes, "{text}"),
        Err(_) => assert!(bytes < 1_024, "{text}"),
    }
}

fn check_duration(text: &str) {
    let Ok(time) = duration::parse_duration(text) else { return };
    assert!(time <= Duration::from_secs(365 * 24 * 3600), "{text} is {time:?}");
    assert_eq!(duration::parse_duration(&format!("{}ms", time.as_millis())), Ok(time), "{text}");
    assert_eq!(duration::parse_positive_duration(text).is_ok(), !time.is_zero(), "{text}");
    assert!(duration::parse_short_duration(text).ok().is_none_or(|same| same == time), "{text}");
}

fn check_member_list(text: &str) {
    let listed: Result<Vec<_>, _> = text.split(',').map(members::parse_member).collect();
    let Ok(listed) = listed else { return };
    let Ok(members) = members::collect_addresses_by_id(listed.clone()) else { return };
    assert_eq!(members.len(), listed.len(), "{text}: a member is missing");
    let shown: Vec<_> = members.iter().map(|(id, address)| format!("{id}={address}")).collect();
    let again: Result<Vec<_>, _> = shown.iter().map(|member| members::parse_member(member)).collect();
    assert!(again.unwrap().into_iter().eq(members.clone()), "{text} is shown as {shown:?}");
    for id in members.keys().chain([&0, &1]) {
        let config = NodeConfig::new(*id, "d", SocketAddr::from(([127, 0, 0, 1], 1)));
        if NodeOptions::of(config).peers(members.clone()).validate().is_ok() {
            let mut addresses: Vec<_> = members.values().collect();
            addresses.sort();
            addresses.dedup();
            assert_eq!(addresses.len(), members.len(), "{text}: two members, one address");
            assert!(*id > 0 && members.contains_key(id) && !members.contains_key(&0), "{text}: node {id}");
        }
    }
}

fn settings(mut input: Input<'_>) {
    let mut config = NodeConfig::new(input.number(), "d", SocketAddr::from(([127, 0, 0, 1], 1)));
    let mut time = || Duration::from_millis(input.number());
    config.timing = Timing { heartbeat: time(), election_min: time(), election_max: time() };
    config.max_raft_state = input.coin().then(|| input.number());
    let mut word = || input.number() as u32;
    config.limits = Limits {
        key_bytes: word(),
        value_bytes: word(),
        sessions: word(),
        window: word(),
        ..Limits::default()
    };
    config.limits.session_ttl_ms = input.number();
    if config.validate().is_ok() {
        let Timing { heartbeat, election_min, election_max } = config.timing;
        assert!(
            !heartbeat.is_zero() && heartbeat * 4 <= election_min && election_min < election_max,
            "{config:?}"
        );
        let encoded = config.limits.encode().unwrap();
        assert_eq!(Limits::decode(&encoded), Ok(config.limits));
        assert!(config.limits.proposal_bytes() < 2 << 20, "{config:?}");
    }
}

fn name(text: &str) {
    if let Ok(name) = text.parse::<CertificateName>() {
        assert_eq!(name.to_string(), text);
        assert_ne!(name.role, CertificateRole::Node(0));
    }
}

/// The X.509 parser is a dependency and copies names. Its memory stays within a multiple of the certificate's size.
fn certificate(der: &[u8]) {
    let read = memory::within(64 * der.len() + memory::SLACK, "a certificate", || read_certificate(der));
    let Ok(certified) = read else { return };
    // This search misses some encodings that the parser accepts. A verified certificate uses one that it finds.
    let names = names_in(der);
    assert!(names.is_empty() || names == [certified.name.clone()], "{names:?} are not {certified:?}");
}

/// Finds every raftmap name among a certificate's subject alternative names, without the X.509 parser: by searching for the
/// extension's OID, and reading the URI items (tag 6) in the extension.
fn names_in(der: &[u8]) -> Vec<CertificateName> {
    const ALTERNATIVE_NAMES: &[u8] = &[0x06, 0x03, 0x55, 0x1d, 0x11];
    let starts = (0..der.len()).filter(|at| der[*at..].starts_with(ALTERNATIVE_NAMES));
    let mut names = Vec::new();
    for start in starts {
        let rest = &der[start + ALTERNATIVE_NAMES.len()..];
        let rest = rest.strip_prefix(&[0x01, 0x01, 0xff]).unwrap_or(rest);
        let Some((0x04, octets, _)) = item(rest) else { continue };
        let Some((0x30, mut list, _)) = item(octets) else { continue };
        while let Some((tag, content, behind)) = item(list) {
            let name = std::str::from_utf8(content).ok().filter(|_| tag == 0x86);
            names.extend(name.and_then(|name| name.parse::<CertificateName>().ok()));
            list = behind;
        }
    }
    names
}

/// Splits off the first DER item, and returns its tag, its content and the remaining bytes.
fn item(der: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[tag, first], rest) = der.split_first_chunk::<2>()?;
    let (length, rest) = match first {
        0..=0x7f => (usize::from(first), rest),
        0x81 => (usize::from(*rest.first()?), &rest[1..]),
        0x82 => (usize::from(*rest.first()?) << 8 | usize::from(*rest.get(1)?), &rest[2..]),
        _ => return None,
    };
    let (content, behind) = rest.split_at_checked(length)?;
    Some((tag, content, behind))
}

/// Two members exchange hellos. Input: the fields of the first, and how the second differs.
fn hellos(mut input: Input<'_>) {
    let id =
        |input: &mut Input<'_>| input.coin().then(|| ClusterUuid::from_bytes([input.below(3) as u8 + 1; 16]));
    let process = NodeProcess { id: 1, address: "a:1".parse().unwrap() };
    let (cluster, disk) = (ClusterId([input.byte(); 16]), DiskId([input.byte(); 16]));
    let ours = MemberHello {
        configured_id: id(&mut input),
        bootstrap: [input.byte(); 32],
        settings_text: String::from_utf8_lossy(input.take(20)).into_owned(),
        ..MemberHello::new(cluster, NodeId(input.number()), disk, input.number(), process)
    };
    let mut theirs = ours.clone();
    let authenticated = NodeId(input.number());
    theirs.node = if input.coin() { authenticated } else { NodeId(input.number()) };
    let differs = input.byte();
    let flip = 1 << (input.byte() % 8);
    if differs & 1 != 0 {
        theirs.cluster.0[input.below(16)] ^= flip;
    }
    if differs & 2 != 0 {
        theirs.bootstrap[input.below(32)] ^= flip;
    }
    (theirs.configured_id, theirs.has_log) = (id(&mut input), input.coin());
    let bytes = theirs.encode().unwrap();
    assert_eq!(MemberHello::decode(&bytes).as_ref(), Ok(&theirs));
    let admission = admission(&ours, authenticated);
    let ours = admission.hello_for(authenticated);
    // If both hellos carry the origin of their log, the origins must match. If neither does, the bootstrap entries must match,
    // unless one of the logs is empty.
    let same_log = match (ours.configured_id, theirs.configured_id) {
        (Some(ours), Some(theirs)) => ours == theirs,
        (None, None) => differs & 2 == 0 || !ours.has_log || !theirs.has_log,
        _ => true,
    };
    let welcome = theirs.node == authenticated && differs & 1 == 0 && same_log;

    // The hello has no committed cluster id, so the weaker evidence decides.
    let socket = SocketAddr::from(([127, 0, 0, 1], 1));
    let contact = admission.wrap_peer_handshake(authenticated, socket, Some(socket.into()), theirs.clone());
    let refused = admission.check_new_connection(&contact);
    assert_eq!(refused.is_ok(), welcome, "{refused:?}: {ours:?} meets {theirs:?}");
}

/// The admission of a node with this hello. Its log is empty, or has the hello's origin and `peer` among its voters.
fn admission(hello: &MemberHello, peer: NodeId) -> Arc<PeerAdmission> {
    let configuration = hello.configured_id.map(|id| {
        let mut origin = [0; 32];
        origin[..16].copy_from_slice(&id.to_bytes());
        (
            Index(0),
            Arc::new(Configuration {
                members: [(peer, Member { disk: hello.disk, role: Role::Voter, address: None })].into(),
                origin,
                ..Configuration::from_bootstrap_voters(&[peer].into())
            }),
        )
    });
    let restored = PersistedRaftState {
        configurations: configuration.into_iter().collect(),
        ..PersistedRaftState::default()
    };
    let mut raft = Raft::new(raft_step::config(&mut Input::new(&[])), restored).unwrap();
    let settings = MembershipSettings {
        listen: None,
        local: LocalHandshake { hello: hello.clone(), peers: [].into(), join: Vec::new() },
        listed: [].into(),
        dir: String::new(),
        wanted_role: JoinerWantedRole::Copy,
        new_cluster: NewCluster { id: ClusterUuid::from_bytes([1; 16]), limits: Default::default() },
        is_standalone: false,
    };
    Membership::new(settings, RecoveredMembership::default(), &mut raft).admission().clone()
}
