//! The behaviour of the calls that 0.7.0 added, on nodes in this process.

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::cluster::ListMismatch;
use raftmap::errors::{OptionsError, StartError};
use raftmap::{Error, NodeOptions, OpenOptions, Transaction};
use support::{DEADLINE, TIMEOUT, eventually_blocking, free_address, run};

use super::fixtures::v0_5::{IN_MEMORY, SECRET};
use super::fixtures::v0_7;
use super::json::assert_json_fields;

#[test]
fn a_shared_member_is_started_twice_and_is_taken_over() -> raftmap::Result<()> {
    let folder = v0_7::unpack();
    let [dir, secret] = ["member", SECRET].map(|name| folder.path().join(name));
    let address = free_address();
    let options = NodeOptions::for_member(dir, 1, [(1, address)], secret)?.listen(address).shared();
    let runs_member = |map: &Map| map.node().unwrap().monitor().runs_member();

    let without_port = options.clone().listen((address.ip(), 0).into());
    assert!(matches!(without_port.validate(), Err(StartError::Options(OptionsError::SharedWithoutPort))));

    let first = Map::start(options.clone())?.with_deadline(DEADLINE);
    let second = Map::start(options)?.with_deadline(DEADLINE);
    second.init_cluster(DEADLINE)?;
    assert_eq!(second.add("count", 1)?, 1);
    assert!(runs_member(&first) && !runs_member(&second));

    first.close()?;
    assert_eq!(second.add("count", 1)?, 2);
    eventually_blocking("the takeover", || runs_member(&second));
    Ok(())
}

#[test]
fn a_member_reports_how_its_list_differs_from_the_cluster() -> raftmap::Result<()> {
    let folder = v0_7::unpack();
    let [dir, secret] = ["member", SECRET].map(|name| folder.path().join(name));
    let members = [(1, free_address()), (2, free_address())];
    let alone = Map::start_member(&dir, 1, [members[0]], &secret)?;
    alone.init_cluster(DEADLINE)?;
    alone.close()?;

    let map = Map::start_member(&dir, 1, members, &secret)?.with_deadline(DEADLINE);
    let mismatches = || map.node().unwrap().report().unwrap().list_mismatches();
    eventually_blocking("the mismatch", || mismatches() == [ListMismatch::NotAMember(2)]);

    let servers = members[0].1.to_string();
    let reach = ["--servers", &servers, "--identity", secret.to_str().unwrap(), "--timeout", TIMEOUT];
    let status = run(&[&["status", "--json"], &reach[..]].concat());
    let fields = "list_mismatches.0.id=2 list_mismatches.0.votes=false list_mismatches.0.lists_of.0=1 \
        list_mismatches.0.why$";
    assert_json_fields("status", status.stdout_text(), fields);
    Ok(())
}

#[test]
fn a_member_that_reaches_too_few_voters_names_them() -> raftmap::Result<()> {
    let folder = v0_7::unpack();
    let cluster = IN_MEMORY.cluster(folder.path());
    let members = cluster.addresses.clone();
    let map = Map::start_member(cluster.node_dir(1), 1, members, folder.path().join(SECRET))?;

    let why =
        eventually_blocking("the missing quorum", || match map.wait_ready(Duration::from_millis(200)) {
            Err(Error::NoQuorum { why, .. }) => Ok(why),
            other => Err(other),
        });
    assert!(why.contains("node 2") && why.contains("node 3"), "{why}");
    Ok(())
}

#[test]
fn a_typed_step_is_refused_by_another_map_and_a_missing_map_comes_with_advice() -> raftmap::Result<()> {
    let (map, other) = (Map::temporary()?, Map::temporary()?);
    let step = Transaction::new().add_in(&map.typed::<u32, i64>("counts"), &7, 1);
    assert!(matches!(other.apply(step), Err(Error::OtherMap)));

    let empty = tempfile::tempdir()?;
    let refusal = Map::open_with(empty.path(), OpenOptions::new().read_only()).unwrap_err();
    assert!(matches!(&refusal, StartError::NoMap { advice, .. } if !advice.is_empty()), "{refusal:?}");
    Ok(())
}
