//! What a user is told who comes to the directory of a member, or names a member wrongly. Each test then follows the advice.

use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::errors::StartError;
use raftmap::storage::OpenError;
use raftmap::{Address, ConnectOptions, NodeOptions, OpenOptions};
use support::{CommandOutput, DEADLINE, SingleNode, TIMEOUT, free_address, run};
use tempfile::TempDir;

/// The files and addresses of three members. The path of their secret needs quotes in a shell.
struct Site {
    home: TempDir,
    members: Vec<(u64, String)>,
}

impl Site {
    fn new() -> Self {
        let members = (1..=3).map(|id| (id, free_address().to_string())).collect();
        let site = Self { home: tempfile::tempdir().unwrap(), members };
        raftmap::net::identity::new_cluster(&site.secret()).unwrap();
        site
    }

    fn secret(&self) -> PathBuf {
        self.home.path().join("the site's secret")
    }

    fn dir(&self, id: u64) -> PathBuf {
        self.home.path().join(id.to_string())
    }

    fn start_with(&self, id: u64, secret: &Path) -> Result<Map, StartError> {
        let options = NodeOptions::for_member(self.dir(id), id, self.members.clone(), secret).unwrap();
        Ok(Map::start(options.shared())?.with_deadline(DEADLINE))
    }

    fn start_all(&self) -> [Map; 3] {
        let maps = [1, 2, 3].map(|id| self.start_with(id, &self.secret()).unwrap());
        maps[0].init_cluster(DEADLINE).unwrap();
        for map in &maps {
            map.wait_ready(DEADLINE).unwrap();
        }
        maps
    }

    /// Runs a command with `--dir` of the member `id`.
    fn call(&self, id: u64, args: &[&str]) -> CommandOutput {
        let dir = self.dir(id);
        run(&[&args[..1], &["--dir", dir.to_str().unwrap(), "--timeout", TIMEOUT], &args[1..]].concat())
    }
}

#[test]
fn every_command_on_the_directory_of_a_member_prints_the_command_that_works() {
    let site = Site::new();
    let [_first, _second, third] = site.start_all();
    let follow = |refused: CommandOutput| refused.follow_advice(site.home.path()).expect_code(0);

    let value = "it's \"$HOME\" *";
    for id in [1, 2] {
        follow(site.call(id, &["put", "--", "a key", value]).expect_code(5));
        assert_eq!(follow(site.call(id, &["get", "a key"]).expect_code(5)).stdout_text(), value);
    }
    for args in
        [&["status", "--ready"][..], &["backup", "--out", "copy"], &["export"], &["scan", ""], &["quota"]]
    {
        follow(site.call(1, args).expect_code(5));
    }
    let lock = site.call(1, &["lock", "job", "--", "echo", "--dir"]).expect_code(4);
    assert_eq!(follow(lock).stdout_text(), "--dir\n");

    // A message would not show these values as they are.
    for value in ["`NodeOptions::join`", "two\nlines"] {
        let refused = site.call(1, &["put", "key", value]).expect_code(5);
        assert!(refused.stderr.contains("replace --dir by --servers 127.0.0.1:"), "{refused:?}");
    }

    // These two read the files themselves.
    let dir = site.dir(1).display().to_string();
    for args in [&["log", "verify", "--dir", &dir][..], &["export", "--from", &dir]] {
        follow(run(args).expect_code(5));
    }

    // A stopped member's directory still leads to its cluster.
    third.close().unwrap();
    let refused = site.call(3, &["get", "a key"]).expect_code(5);
    assert!(refused.stderr.contains("does not run here"), "{refused:?}");
    assert_eq!(follow(refused).stdout_text(), value);

    // Without its note, the directory does not lead to the cluster.
    std::fs::remove_file(site.dir(2).join("RAFTMAP-MEMBER")).unwrap();
    let refused = site.call(2, &["status"]).expect_code(5);
    assert!(refused.stderr.contains("replace --dir by --servers"), "{refused:?}");
}

#[test]
fn a_standalone_node_is_reached_by_its_advice_and_its_directory_is_a_private_map_afterwards() {
    let SingleNode { node, dir, address } = SingleNode::start(&[]);
    run(&["put", "color", "green", "--servers", &address, "--timeout", TIMEOUT]).expect_code(0);
    let data = dir.path().join("data");
    let get = |timeout| run(&["get", "color", &format!("--dir={}", data.display()), "--timeout", timeout]);

    assert_eq!(get("3s").expect_code(5).follow_advice(dir.path()).stdout_text(), "green");

    drop(node);
    let _private = Map::open(&data).unwrap();
    let refused = get("50ms").expect_code(5);
    assert!(
        refused.stderr.contains("OpenOptions::shared") && !refused.stderr.contains("run: "),
        "{refused:?}"
    );
}

#[test]
fn every_open_of_the_directory_of_a_running_member_is_told_how_to_connect() {
    let site = Site::new();
    let maps = site.start_all();
    maps[0].put("color", "green").unwrap();

    let options = OpenOptions::new().lock_timeout(Duration::ZERO);
    let ways = [options.clone().guest(), options.clone().shared(), options.clone().read_only(), options];
    for (id, options) in [1, 2].into_iter().flat_map(|id| ways.clone().map(|options| (id, options))) {
        let error = Map::open_with(site.dir(id), options).unwrap_err();
        let is_as_released =
            matches!(error, StartError::NoHost { .. } | StartError::Storage(OpenError::InUse { .. }));
        assert!(is_as_released, "{error:?}");

        let refused = error.to_string();
        assert!(refused.contains(&format!("runs member {id} of a cluster")), "{refused}");
        assert!(!refused.contains("OpenOptions::shared") && !refused.contains("stop"), "{refused}");

        let (_, way) = refused.split_once("as a client, at ").unwrap();
        let (servers, identity) = way.split_once(" with the identity in ").unwrap();
        let servers = Vec::from_iter(servers.split(',').map(|server| server.parse::<Address>().unwrap()));
        let client = Map::connect(&servers, &ConnectOptions { identity: Some(identity.into()) }).unwrap();
        assert_eq!(client.with_deadline(DEADLINE).get("color").unwrap().unwrap().value, "green");
    }
}

#[test]
fn a_first_worker_with_the_wrong_secret_is_named_and_can_be_replaced() {
    let (site, stranger) = (Site::new(), Site::new());
    let wrong = site.start_with(1, &stranger.secret()).unwrap();

    let refused = site.start_with(1, &site.secret()).unwrap_err();
    assert!(matches!(refused, StartError::OtherCluster { .. }), "{refused}");
    let message = refused.to_string();
    assert!(message.contains(stranger.secret().to_str().unwrap()), "{message}");
    assert!(message.contains("either secret may be the wrong one"), "{message}");

    wrong.close().unwrap();
    let _maps = site.start_all();

    // Once the member has met its cluster, the newcomer is at fault.
    let message = site.start_with(1, &stranger.secret()).unwrap_err().to_string();
    assert!(
        message.contains("use the secret or the certificate that this node was created with"),
        "{message}"
    );
}

#[test]
fn the_removal_of_an_unknown_id_warns_and_a_repeated_removal_does_not() {
    let site = Site::new();
    let maps = site.start_all();
    support::eventually_blocking("a cluster that records removals", || maps[0].members().unwrap().level > 1);
    let secret = site.secret();
    let servers =
        ["--servers", &site.members[0].1, "--identity", secret.to_str().unwrap(), "--timeout", TIMEOUT];
    let remove = |id| {
        let output = run(&[&["member", "remove", id, "--json"][..], &servers].concat()).expect_code(0);
        (output.json()["was_member"] == true, output.stderr.contains("no member was removed"))
    };

    assert_eq!(remove("33"), (false, true));
    assert_eq!(remove("3"), (true, false));
    assert_eq!(remove("3"), (false, false));
}
