//! From a private map to a cluster and back. Each function here that returns `raftmap::Result` also shows that one `?` serves.

use std::time::Duration;

use raftmap::blocking::{self, Map};
use raftmap::cluster::authority_for;
use raftmap::errors::{MemberError, StartError};
use raftmap::net::CertificateRole;
use raftmap::restore::{self, AcceptLostWrites};
use raftmap::typed::TypedError;
use raftmap::{ConnectOptions, Error, NodeConfig, NodeOptions, Result};
use support::{DEADLINE, node_config};

#[test]
fn a_private_map_grows_to_three_members_with_certificates_and_shrinks_again() -> Result<()> {
    let temp = tempfile::tempdir()?;
    let (home, addresses) = (temp.path(), support::free_addresses(3));
    // A restored directory must grow too.
    let map = Map::open(home.join("original"))?;
    map.put_many([("greeting", "hello")])?;
    map.backup(home.join("backup"))?;
    restore::look(&[home.join("backup")])?.restore_alone(home.join("restored"), AcceptLostWrites)?;
    let authorities = [authority_for(home.join("original"))?, authority_for(home.join("restored"))?];
    map.close()?;

    for (name, authority) in ["original", "restored"].into_iter().zip(authorities) {
        let member = |id: u64| -> Result<NodeOptions> {
            let identity = home.join(format!("{name}-identity-{id}"));
            authority.issue_to(&CertificateRole::Node(id), &identity)?;
            let dir = if id == 1 { home.join(name) } else { home.join(format!("{name}-{id}")) };
            Ok(NodeConfig { identity: Some(identity), ..node_config(id, dir, addresses[&id]) }.into())
        };
        let first = Map::start(member(1)?)?.with_deadline(DEADLINE);
        let second = Map::start(member(2)?.join([addresses[&1].into()]))?;
        let third = Map::start(member(3)?.join([addresses[&1].into()]))?;
        first.wait_voter(2, DEADLINE)?;
        let members = first.wait_voter(3, DEADLINE)?;
        assert_eq!((members.voters(), members.waits_for), (3, None));

        let identity = Some(home.join(format!("{name}-identity-3")));
        let client = Map::connect(&[addresses[&3].to_string().parse()?], &ConnectOptions { identity })?;
        client.with_deadline(DEADLINE).typed::<u8, u8>("members").put(&1, &3)?;
        client.close()?;

        first.remove_member(3)?;
        first.remove_member(2)?;
        first.close()?;
        drop((second, third));
        let map = Map::open(home.join(name))?;
        assert_eq!((map.len()?, map.add("count", 1)?), (2, 1));
    }
    Ok(())
}

#[test]
fn a_member_of_a_blocking_local_cluster_restarts_with_its_options() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut maps = blocking::local_cluster(2, dir.path())?;
    maps[0].with_deadline(DEADLINE).put("key", "value")?;
    let options = maps[1].node().and_then(|node| node.options()).unwrap();
    maps.remove(1).close()?;
    assert!(Map::start(options)?.with_deadline(DEADLINE).get("key")?.is_some());
    assert!(Map::open(dir.path().join("private"))?.node().unwrap().options().is_none());
    Ok(())
}

#[test]
fn a_converted_error_keeps_its_kind_and_its_message() {
    let dir = tempfile::tempdir().unwrap();
    let no_map = authority_for(dir.path()).unwrap_err();
    let message = raftmap::chain(&no_map);
    let converted = Error::from(no_map);
    assert_eq!(raftmap::chain(&converted), message);
    assert!(matches!(&converted, Error::Other(other) if other.is::<StartError>()));

    let map = Map::open(dir.path()).unwrap();
    let absent = support::eventually_blocking("a poll within the timeout", || {
        map.wait_voter(2, Duration::from_millis(250))
            .err()
            .filter(|error| !matches!(error, MemberError::Call(_)))
    });
    assert!(absent.to_string().contains("node 2 to join"), "{absent}");
    assert!(matches!(absent.into(), Error::Unfinished(_)));
    assert!(matches!(MemberError::Call(Error::NoLeader).into(), Error::NoLeader));
    assert!(matches!(TypedError::Call(Error::SessionExpired).into(), Error::SessionExpired));
    assert!(size_of::<Error>() <= 72, "{} bytes", size_of::<Error>());
}
