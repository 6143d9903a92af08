//! A guest's gets from the *board* on which its host posts recent pairs. Only a guest in another process than the host gets one.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::storage::random::SplitMix64;
use raftmap::{Error, Keys, OpenOptions, Transaction, Versioned};
use rustix::process::{Pid, Resource, Rlimit, Signal, WaitOptions, kill_process, setrlimit, waitpid};
use support::{eventually_blocking, noise, pause_blocking};
use tempfile::TempDir;

use crate::child::{child_dir, rerun_test_command};
use crate::shared_maps::{open, shared};

/// A host in a child process, which is killed by the drop.
struct Host {
    process: Child,
    home: TempDir,
}

impl Host {
    /// In the child, calls `open` and never returns.
    fn start(open: impl FnOnce(&Path) -> Map) -> Self {
        if let Some(dir) = child_dir() {
            let _map = open(&dir);
            println!("hosting");
            std::io::stdin().lines().next();
            std::process::exit(0);
        }

        let home = tempfile::tempdir().unwrap();
        let mut process =
            rerun_test_command(home.path()).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        assert!(
            BufReader::new(process.stdout.as_mut().unwrap())
                .lines()
                .any(|line| line.unwrap().ends_with("hosting"))
        );
        Self { process, home }
    }

    fn join(&self, options: OpenOptions) -> Map {
        Map::open_with(self.home.path(), options).unwrap()
    }

    fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Gets `key` until the board answers.
fn hit(map: &Map, key: &str) -> Option<Versioned> {
    eventually_blocking("a hit", || {
        map.get(key).unwrap();
        let before = map.clerk().board_hits();
        let found = map.get(key).unwrap();
        (map.clerk().board_hits() > before).then_some(found)
    })
}

fn assert_has_no_board(map: &Map) {
    (0..100).for_each(|_| drop(map.get("key").unwrap()));
    assert_eq!(map.clerk().board_hits(), 0);
}

#[test]
fn a_hit_is_what_the_host_would_answer_after_every_kind_of_write_in_memory_and_in_tables() {
    let host = Host::start(|dir| Map::open_with(dir, shared().memory(2 << 20)).unwrap());
    let [writer, reader] = [(); 2].map(|()| host.join(shared().guest()));
    let keys = Vec::from_iter((0..12).map(|number| format!("key/{number}")));
    let mut random = SplitMix64(1);

    for round in 0..160_u64 {
        if round == 80 {
            writer
                .put_many((0..600_u32).map(|number| (format!("filler/{number}"), noise(number, 4_000))))
                .unwrap();
            let is_table = |name: &std::ffi::OsStr| name.to_string_lossy().starts_with("table-");
            let table = || {
                host.home
                    .path()
                    .read_dir()
                    .unwrap()
                    .find(|file| is_table(&file.as_ref().unwrap().file_name()))
            };
            eventually_blocking("a table", table).unwrap();
        }

        let [key, other] = [(); 2].map(|()| &keys[random.below(12) as usize]);
        let value = round.to_string();
        let one = Transaction::new();
        let write = match round % 8 {
            0 => one.put(key, &value).put(other, &value),
            1 => one.delete(key),
            2 => one.put(key, &value).append(key, "0"),
            3 => one.add(key, 1),
            4 => one.touch(key, Duration::from_secs(3_600)),
            5 => one.replace(key, &value),
            6 => one.clear(Keys::prefix(key.as_str())),
            _ => {
                writer.put_many(keys.iter().map(|key| (key.clone(), value.clone()))).unwrap();
                one
            }
        };
        let _may_be_unmet = writer.commit(write).unwrap();

        let pairs = writer.pairs(Keys::prefix("key/")).map(Result::unwrap);
        let truth = BTreeMap::from_iter(
            pairs.map(|pair| (pair.key, Versioned { value: pair.value, version: pair.version })),
        );
        for key in &keys {
            assert_eq!(
                reader.get(key).unwrap().as_ref(),
                truth.get(key.as_bytes()),
                "{key} in round {round}"
            );
        }
        assert_eq!(hit(&reader, key).as_ref(), truth.get(key.as_bytes()));
    }
}

#[test]
fn a_hit_keeps_to_the_prefix_and_raises_what_the_client_has_seen() {
    let host = Host::start(open);
    let [writer, reader] = [(); 2].map(|()| host.join(shared().guest()));
    writer.put("color", "red").unwrap();
    assert_eq!(hit(&reader, "color").unwrap().value, "red");
    assert_eq!(hit(&reader.within("car/"), "color"), None);

    // A new value is posted without a get.
    eventually_blocking("a hit right after a write", || {
        let version = writer.put("car/color", "blue").unwrap();
        let before = reader.clerk().board_hits();
        assert_eq!(reader.within("car/").get("color").unwrap().unwrap().version, version);
        assert!(reader.seen() >= version);
        (reader.clerk().board_hits() > before).then_some(())
    });

    let version = writer.put("shape", "round").unwrap();
    assert!(reader.get_with_index("color").unwrap().0 >= version);

    let large = noise(1_u64, 5_000);
    writer.put("color", &large).unwrap();
    assert_eq!([(); 2].map(|()| reader.get("color").unwrap().unwrap().value), [large.clone(), large]);
    assert_eq!(hit(&reader, "shape").unwrap().value, "round");
    reader.clone().close().unwrap();
    assert!(matches!(reader.get("shape"), Err(Error::Stopped)));
}

#[test]
fn an_expired_key_leaves_the_board_and_a_stopped_host_soon_gives_no_hit() {
    let host = Host::start(open);
    let guest = host.join(shared().guest());
    guest.put("short", "lived").unwrap();
    assert!(hit(&guest, "short").is_some());

    // A count posts nothing, and the hit of another key shows that the board is believed.
    let _done = guest.commit(Transaction::new().touch("short", Duration::from_millis(10))).unwrap();
    eventually_blocking("the expiry", || (guest.len().unwrap() == 0).then_some(()));
    hit(&guest, "other");
    assert_eq!(guest.get("short").unwrap(), None);

    let pid = Pid::from_child(&host.process);
    kill_process(pid, Signal::STOP).unwrap();
    waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
    pause_blocking(Duration::from_millis(250));
    assert!(guest.with_deadline(Duration::from_millis(50)).get("short").is_err());

    kill_process(pid, Signal::CONT).unwrap();
    assert_eq!(hit(&guest, "short"), None);
}

#[test]
fn no_process_finds_a_key_a_second_after_its_ttl_however_many_expire_before_it() {
    let host = Host::start(open);
    let guest = host.join(shared().guest());
    let ttl = Duration::from_secs(3);
    guest.put("token", "ada").unwrap();
    assert!(hit(&guest, "token").is_some());

    // Removing these takes seconds, and the token's turn comes last.
    let keys = |batch: u32| (0..1_000).map(move |key| format!("{batch}/{key}"));
    for batch in 0..300 {
        let puts = keys(batch).fold(Transaction::new(), |puts, key| puts.put_for(key, "", ttl));
        let _done = guest.commit(puts).unwrap();
    }
    let _done = guest.commit(Transaction::new().touch("token", ttl)).unwrap();

    // Reads keep the key on the board, and the board in use.
    for other in 0..60 {
        guest.get(format!("other/{other}")).unwrap();
        guest.get("token").unwrap();
        pause_blocking((ttl + Duration::from_secs(1)) / 60);
    }
    assert_eq!(guest.get("token").unwrap(), None);
    assert_eq!(guest.len().unwrap(), 0);
}

#[test]
fn a_guest_misses_no_write_of_the_next_host() {
    let mut host = Host::start(open);
    let [heir, guest] = [shared(), shared().guest()].map(|options| host.join(options));
    heir.put("color", "red").unwrap();
    assert!(hit(&heir, "color") == hit(&guest, "color"));

    host.kill();
    heir.put("color", "green").unwrap();
    assert!([heir, guest].iter().all(|map| map.get("color").unwrap().unwrap().value == "green"));
}

#[test]
fn a_guest_that_does_not_keep_unshared_writers_out_has_no_board() {
    let host = Host::start(open);
    hit(&host.join(shared().guest()), "key");
    assert_has_no_board(&host.join(shared().read_only()));
}

#[test]
fn a_guest_in_the_hosts_process_does_not_end_the_board_of_the_others() {
    let host = Host::start(|dir| {
        let map = open(dir);
        let visits = map.clone();
        let dir = dir.to_owned();
        std::thread::spawn(move || {
            eventually_blocking("a guest", || visits.get("joined").unwrap());
            open(&dir).close().unwrap();
            visits.put("visited", "yes").unwrap();
        });
        map
    });

    let guest = host.join(shared().guest());
    guest.put("joined", "yes").unwrap();
    eventually_blocking("the visit", || guest.get("visited").unwrap());
    hit(&guest, "key");
}

#[test]
fn a_host_under_a_limit_on_the_size_of_files_has_no_board() {
    let host = Host::start(|dir| {
        setrlimit(Resource::Fsize, Rlimit { current: Some(20 << 20), maximum: Some(20 << 20) }).unwrap();
        open(dir)
    });
    assert_has_no_board(&host.join(shared().guest()));
}
