//! A map in tables on a small disk, most of which another program takes.

use std::path::PathBuf;

use serde_json::json;
use support::{RunningProcess, SingleNode, eventually, raftmap_command, run};

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 64 * MIB;

struct Map(SingleNode);

impl Map {
    /// A map whose tombstones would take 7 MiB for every 10,000 keys, and which has the key `keep`.
    fn with_keys(count: u32) -> Self {
        let map = Self(SingleNode::start(&["--memory", "16MiB", "--disk-quota", "64MiB"]));
        let mut random = raftmap::storage::random::SplitMix64(1);
        let mut noise = || -> String { (0..45).map(|_| format!("{:016x}", random.draw())).collect() };
        let pair =
            |number| format!("{}\n", json!({ "key": format!("doc/{number:05}{}", noise()), "value": "" }));

        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pairs.jsonl");
        std::fs::write(&file, (0..count).map(pair).collect::<String>()).unwrap();
        map.0.call(&["import", file.to_str().unwrap(), "--partial"]).expect_code(0);
        map.0.call(&["put", "keep", "1"]).expect_code(0);
        map
    }

    fn dir(&self) -> PathBuf {
        self.0.dir.path().join("data")
    }

    fn bytes_of(&self, prefix: &str) -> u64 {
        let files = std::fs::read_dir(self.dir()).unwrap().map(Result::unwrap);
        let named = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
        named.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    }

    fn leave_free(&mut self, free: u64) {
        self.0.node.kill();
        let taken = DISK_BYTES - (self.bytes_of("") - self.bytes_of("tmp-")) - free;
        std::fs::File::create(self.dir().join("other")).unwrap().set_len(taken).unwrap();
        self.restart("16MiB");
    }

    fn restart(&mut self, memory: &str) {
        self.0.node.kill();
        let mut serve = raftmap_command(&["serve", "--listen", &self.0.address, "--disk-quota", "64MiB"]);
        self.0.node = RunningProcess::start(serve.args(["--memory", memory, "--dir"]).arg(self.dir()));
        self.0.call(&["get", "keep"]).expect_code(0);
    }
}

#[tokio::test]
async fn an_emptied_map_gives_its_disk_back_although_its_tombstones_do_not_fit() {
    let mut map = Map::with_keys(6_000);
    map.leave_free(3 * MIB / 2);
    map.0.call(&["put", "new", "1"]).expect_code(4);

    map.0.call(&["delete", "--prefix", "doc/"]).expect_code(0);
    map.0.call(&["put", "new", "1"]).expect_code(0);
    eventually("the tables shrink", async || map.bytes_of("table-") < MIB).await;
    map.restart("16MiB");
}

#[tokio::test]
async fn reads_outlast_restarts_after_more_deletes_than_disk_and_memory_hold() {
    let mut map = Map::with_keys(18_000);
    map.leave_free(3 * MIB / 2);
    for _ in 0..3 {
        let refused = map.0.call(&["delete", "--prefix", "doc/"]);
        assert!(refused.stderr.contains("free disk space"), "{refused:?}");
        map.restart("16MiB");
    }

    std::fs::remove_file(map.dir().join("other")).unwrap();
    eventually("deletes resume", async || map.0.call(&["delete", "--prefix", "doc/"]).code == Some(0)).await;
    map.0.call(&["put", "new", "1"]).expect_code(0);
}

#[tokio::test]
async fn the_quota_of_a_map_in_tables_follows_its_disk_with_ample_memory_and_when_it_is_closed() {
    let mut map = Map::with_keys(6_000);
    map.restart("2GiB");
    let is_a_third = async || {
        let quota = map.0.call(&["status", "--json"]).json()["quota_bytes"].as_u64();
        quota.is_some_and(|quota| (20 * MIB..=DISK_BYTES / 3).contains(&quota))
    };
    eventually("the quota is a third of the disk", is_a_third).await;

    map.0.node.kill();
    let closed = run(&["status", "--json", "--dir", map.dir().to_str().unwrap()]).json();
    assert!(closed["quota_bytes"].as_u64().is_some_and(|quota| quota < 1 << 50), "{closed}");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_disk_without_inodes_is_named_as_the_cause_until_files_are_deleted() {
    let mut node = SingleNode::start(&[]);
    node.node.kill();
    let script = "mkdir disk && mount -t tmpfs -o size=1500m,nr_inodes=64 none disk && exec \"$@\"";
    let serve = raftmap_command(&["serve", "--listen", &node.address, "--dir", "disk/node"]);
    let mut serve =
        crate::process::wrapped(&["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh"], &serve);
    node.node = RunningProcess::start(serve.current_dir(&node.dir));
    node.call(&["put", "first", "1"]).expect_code(0);

    // The mount is visible only through the node's process.
    let mail = PathBuf::from(format!("/proc/{}/cwd/disk/mail", node.node.pid()));
    std::fs::create_dir(&mail).unwrap();
    assert!((0..64).any(|number| std::fs::File::create(mail.join(number.to_string())).is_err()));

    let value = "x".repeat(100_000);
    let put = || node.call(&["put", "key", &value]);
    let refused = (0..2_000).map(|_| put()).find(|put| put.code != Some(0)).unwrap();
    assert!(refused.stderr.contains("inodes"), "{refused:?}");
    let is_named = || node.call(&["status"]).stdout_text().contains("no free inodes");
    eventually("the status names the inodes", async || is_named()).await;

    std::fs::remove_dir_all(mail).unwrap();
    eventually("writes resume", async || put().code == Some(0) && !is_named()).await;
}
