//! A guest's reads from the *view* that its host keeps in shared memory.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::storage::random::SplitMix64;
use raftmap::{Error, Keys, OpenOptions, Pair, Transaction, Versioned};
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
    /// In the child, calls `open` and never returns. A line on its input closes the map.
    fn start(open: impl FnOnce(&Path) -> Map) -> Self {
        if let Some(dir) = child_dir() {
            let map = open(&dir);
            println!("hosting");
            if std::io::stdin().lines().next().is_some() {
                map.close().unwrap();
                std::io::stdin().lines().next();
            }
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

    fn stop(&self) {
        let pid = Pid::from_child(&self.process);
        kill_process(pid, Signal::STOP).unwrap();
        waitpid(Some(pid), WaitOptions::UNTRACED).unwrap();
    }

    fn resume(&self) {
        kill_process(Pid::from_child(&self.process), Signal::CONT).unwrap();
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

/// Gets `key` until a view answers.
fn hit(map: &Map, key: &str) -> Option<Versioned> {
    eventually_blocking("a hit", || {
        map.get(key).unwrap();
        let before = map.clerk().view_reads();
        let found = map.get(key).unwrap();
        (map.clerk().view_reads() > before).then_some(found)
    })
}

/// Returns the bytes of the views of the host `pid`.
fn views_of(pid: u32) -> Vec<u64> {
    let files = Path::new(&format!("/proc/{pid}/fd")).read_dir().unwrap().map(|file| file.unwrap().path());
    let is_view =
        |file: &PathBuf| file.read_link().is_ok_and(|to| to.to_string_lossy().contains("raftmap-view"));
    files.filter(is_view).filter_map(|file| Some(file.metadata().ok()?.blocks() * 512)).collect()
}

fn tables_in(dir: &Path) -> Vec<PathBuf> {
    let files = dir.read_dir().unwrap().map(|file| file.unwrap().path());
    files.filter(|file| file.file_name().unwrap().to_string_lossy().starts_with("table-")).collect()
}

#[test]
fn monitoring_calls_end_at_the_deadline_beside_a_stopped_host() {
    let host = Host::start(open);
    let guest = host.join(shared().guest());
    let node = guest.with_deadline(Duration::from_millis(20)).node().unwrap();
    host.stop();

    let errors = [
        node.node_status().err(),
        node.metrics().err(),
        node.report().err(),
        node.readiness().err(),
        node.cluster_readiness().err(),
    ];
    host.resume();
    assert!(errors.iter().all(|error| matches!(error, Some(Error::NoAnswer { .. }))), "{errors:?}");
}

#[test]
fn a_view_answers_as_the_host_would_after_every_kind_of_write_in_memory_and_above_tables() {
    let host = Host::start(|dir| Map::open_with(dir, shared().memory(8 << 20)).unwrap());
    let [writer, reader] = [(); 2].map(|()| host.join(shared().guest()));
    let keys = Vec::from_iter((0..12).map(|number| format!("key/{number}")));
    let mut random = SplitMix64(1);

    for round in 0..160_u64 {
        // Each load is larger than a view may be, and takes the keys into a table.
        if round >= 80 && round % 32 == 16 {
            writer
                .put_many((0..700_u32).map(|number| (format!("filler/{number}"), noise(number, 4_000))))
                .unwrap();
            eventually_blocking("a table", || tables_in(host.home.path()).pop());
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

        // No view answers a read of TTLs.
        let found = writer.get_with_ttl(&keys).unwrap().into_iter().map(|found| Some(found?.found));
        let found = Vec::from_iter(found);
        let truth = BTreeMap::from_iter(
            keys.iter().zip(&found).filter_map(|(key, found)| Some((key.as_bytes(), found.clone()?))),
        );
        let pairs = Vec::from_iter(truth.iter().map(|(key, found)| (key.to_vec(), found.clone())));
        let as_pair = |pair: Result<Pair, Error>| {
            let Pair { key, value, version } = pair.unwrap();
            (key.to_vec(), Versioned { value, version })
        };

        // The first read after the write must be right too, whoever answers it.
        assert_eq!(reader.get(key).unwrap().as_ref(), truth.get(key.as_bytes()), "round {round}");
        assert_eq!(hit(&reader, key).as_ref(), truth.get(key.as_bytes()), "round {round}");
        let all = || Keys::prefix("key/");
        assert_eq!(reader.get_many(&keys).unwrap().1, found, "round {round}");
        assert_eq!(Vec::from_iter(reader.range(all()).map(as_pair)), pairs, "round {round}");
        assert!(reader.range_back(all()).map(as_pair).eq(pairs.iter().rev().cloned()), "round {round}");
        assert_eq!(reader.count(all()).unwrap(), pairs.len() as u64);
        assert_eq!(reader.len().unwrap(), pairs.len() as u64 + if round < 80 { 0 } else { 700 });
        assert!(views_of(host.process.id()).iter().sum::<u64>() <= (2 << 20) + (128 << 10));
    }
}

#[test]
fn every_read_of_a_guest_goes_on_while_its_host_is_stopped() {
    let host = Host::start(open);
    let writer = host.join(shared().guest());
    writer.put_many((0..100).map(|number| (format!("key/{number:02}"), "1"))).unwrap();
    let lease = writer.lease(Duration::from_secs(3_600)).unwrap();
    let _lock = lease.lock("key/lock").unwrap();

    for guest in [writer.clone(), host.join(shared().read_only())] {
        hit(&guest, "key/00");
        host.stop();
        let guest = guest.with_deadline(Duration::from_secs(60));
        assert_eq!(guest.get_many(["key/01", "absent"]).unwrap().1.iter().flatten().count(), 1);
        assert_eq!((guest.len().unwrap(), guest.count(Keys::prefix("key/1")).unwrap()), (100, 10));
        assert_eq!(guest.range(Keys::all()).map(Result::unwrap).count(), 100);
        assert_eq!(guest.range_back(Keys::all()).next().unwrap().unwrap().key, "key/99");
        assert!(guest.transact(|attempt| Ok::<_, Error>(attempt.get("key/02")?.is_some())).unwrap());
        host.resume();
    }
}

#[test]
fn a_hit_keeps_to_the_prefix_and_raises_what_the_client_has_seen() {
    let host = Host::start(open);
    let [writer, reader] = [(); 2].map(|()| host.join(shared().guest()));
    writer.put("color", "red").unwrap();
    assert_eq!(hit(&reader, "color").unwrap().value, "red");
    assert_eq!(hit(&reader.within("car/"), "color"), None);

    eventually_blocking("a hit right after a write", || {
        let version = writer.put("car/color", "blue").unwrap();
        let before = reader.clerk().view_reads();
        assert_eq!(reader.within("car/").get("color").unwrap().unwrap().version, version);
        assert!(reader.seen() >= version);
        (reader.clerk().view_reads() > before).then_some(())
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
fn an_expired_key_leaves_the_view_and_none_is_found_beside_a_stopped_host() {
    let host = Host::start(open);
    let guest = host.join(shared().guest());
    guest.put("short", "lived").unwrap();
    assert!(hit(&guest, "short").is_some());

    let _done = guest.commit(Transaction::new().touch("short", Duration::from_millis(10))).unwrap();
    eventually_blocking("the expiry", || (guest.len().unwrap() == 0).then_some(()));
    assert_eq!(hit(&guest, "short"), None);

    guest.put_for("short", "lived", Duration::from_millis(300)).unwrap();
    hit(&guest, "short");
    host.stop();
    pause_blocking(Duration::from_millis(1_300));
    assert!(!matches!(guest.with_deadline(Duration::from_millis(50)).get("short"), Ok(Some(_))));
    host.resume();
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

    // Reads keep a view in use.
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
fn a_guests_snapshot_and_range_outlive_their_host_in_memory_and_above_tables() {
    for (options, value_bytes) in [(shared(), 8), (shared().read_only(), 8), (shared(), 4_000)] {
        let mut host = Host::start(open);
        let writer = host.join(shared());
        let fill = |byte| {
            for part in 0..20 {
                let pair = |number| (format!("{part:02}/{number:02}"), vec![byte; value_bytes]);
                writer.put_many((0..100).map(pair)).unwrap();
            }
        };
        fill(1);
        eventually_blocking("a table", || {
            (value_bytes == 8 || !tables_in(host.home.path()).is_empty()).then_some(())
        });

        // The snapshot is this guest's first read.
        let guest = host.join(options);
        let snapshot = guest.snapshot().unwrap();
        let mut range = guest.range(Keys::all());
        range.next().unwrap().unwrap();
        host.kill();
        fill(2);

        let is_old = |pair: &raftmap::Result<Pair>| pair.as_ref().unwrap().value[0] == 1;
        assert_eq!(range.filter(is_old).count(), 1_999);
        assert_eq!(snapshot.range_back(Keys::all()).filter(is_old).count(), 2_000);
        assert_eq!(guest.get("00/00").unwrap().unwrap().value[0], 2);
    }
}

#[test]
fn the_snapshots_of_all_guests_keep_views_of_half_the_memory_at_most_under_any_number_of_hosts() {
    let options = || shared().memory(4 << 20);
    let mut host = Host::start(|dir| Map::open_with(dir, options()).unwrap());
    let guests = [(); 3].map(|()| host.join(shared().guest()));

    // Each snapshot needs a view of its own, of a quarter of the memory.
    let mut snapshots = Vec::new();
    let mut take_snapshots = || {
        for guest in &guests {
            let version = guest.put("state", "").unwrap();
            let snapshot = guest.snapshot().unwrap();
            (0..12).for_each(|_| _ = guest.put("upload", [0; 100_000]).unwrap());
            guest.delete("upload").unwrap();
            assert_eq!(snapshot.get("state").unwrap().unwrap().version, version);
            snapshots.push(snapshot);
        }
    };
    take_snapshots();
    host.kill();
    let second = host.join(options());
    take_snapshots();
    second.close().unwrap();

    // Only the snapshots in views have outlived their hosts.
    let _third = host.join(options());
    let in_views = snapshots.iter().filter(|snapshot| snapshot.get("state").is_ok()).count();
    assert!((1..=2).contains(&in_views), "{in_views}");

    drop(snapshots);
    let before = guests[0].clerk().view_reads();
    eventually_blocking("a new view", || {
        guests[0].snapshot().unwrap();
        (guests[0].clerk().view_reads() > before).then_some(())
    });
}

#[test]
fn a_snapshot_beside_a_stopped_host_ends_at_its_deadline() {
    let host = Host::start(open);
    let guest = host.join(shared().guest());
    host.stop();
    let deadline = Duration::from_millis(50);
    let failed = guest.with_deadline(deadline).snapshot().unwrap_err();
    assert!(matches!(failed, Error::NoAnswer { deadline: told } if told == deadline), "{failed}");
}

#[test]
fn a_reader_misses_no_write_of_a_program_that_opens_the_map_alone_after_the_host() {
    for is_killed in [true, false] {
        let mut host = Host::start(open);
        let reader = host.join(shared().read_only());
        assert_eq!(hit(&reader, "color"), None);

        if is_killed {
            host.kill();
        } else {
            writeln!(host.process.stdin.as_mut().unwrap()).unwrap();
        }
        let alone = eventually_blocking("the open", || Map::open(host.home.path()).ok());
        alone.put("color", "red").unwrap();
        assert!(reader.with_deadline(Duration::from_millis(50)).get("color").is_err());
    }
}

#[test]
fn a_guest_ends_if_an_older_copy_is_put_back_between_two_hosts() {
    let [home, saved] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let data_files = |dir: &Path| {
        let files = dir.read_dir().unwrap().map(|file| file.unwrap().file_name());
        Vec::from_iter(files.filter(|name| name != "LOCK"))
    };
    let replace = |from: &Path, to: &Path| {
        data_files(to).iter().for_each(|name| std::fs::remove_file(to.join(name)).unwrap());
        data_files(from).iter().for_each(|name| _ = std::fs::copy(from.join(name), to.join(name)).unwrap());
    };
    open(home.path()).close().unwrap();
    replace(home.path(), saved.path());

    let host = open(home.path());
    let guest = Map::open_with(home.path(), shared().guest()).unwrap();
    (0..20).for_each(|_| _ = guest.put("color", "red").unwrap());
    host.close().unwrap();
    replace(saved.path(), home.path());

    let _host = open(home.path());
    assert!(matches!(guest.get("color"), Err(Error::HistoryLost { .. })));
}

#[test]
fn a_writer_makes_no_view_and_an_idle_guest_lets_go_of_replaced_tables() {
    let host = Host::start(|dir| Map::open_with(dir, shared().memory(8 << 20)).unwrap());
    let writer = host.join(shared().guest());
    let load =
        || writer.put_many((0..700_u32).map(|number| (format!("{number}"), noise(number, 4_000)))).unwrap();
    load();
    let first = eventually_blocking("a table", || tables_in(host.home.path()).pop());
    assert!(views_of(host.process.id()).is_empty());

    let reader = host.join(shared().guest());
    let is_open = |is_deleted: bool| {
        let files = Path::new("/proc/self/fd")
            .read_dir()
            .unwrap()
            .filter_map(|file| file.ok()?.path().read_link().ok());
        let of_map = files.filter(|file| file.starts_with(host.home.path()));
        of_map
            .map(|file| file.to_string_lossy().into_owned())
            .any(|file| file.contains("table-") && file.ends_with("(deleted)") == is_deleted)
    };
    eventually_blocking("a view above tables", || hit(&reader, "7").filter(|_| is_open(false)));
    eventually_blocking("a merge", || {
        load();
        (!first.exists()).then_some(())
    });
    eventually_blocking("the release of the tables", || (!is_open(true)).then_some(()));
}

#[test]
fn a_map_in_tables_gets_a_whole_view_while_it_has_a_guest_that_stays() {
    let host = Host::start(|dir| Map::open_with(dir, shared().memory(64 << 20)).unwrap());
    let guest = host.join(shared().guest());
    guest.put_many((0..2_000_u32).map(|number| (format!("{number}"), noise(number, 4_000)))).unwrap();
    eventually_blocking("a table", || tables_in(host.home.path()).pop());

    guest.get("7").unwrap();
    let views = || views_of(host.process.id());
    eventually_blocking("a whole view", || views().pop().filter(|bytes| *bytes > 8_000_000));
    assert_eq!(hit(&guest, "1999").unwrap().value, noise(1_999_u32, 4_000));
    guest.close().unwrap();
    eventually_blocking("the end of the view", || views().is_empty().then_some(()));
}

#[test]
fn guests_that_begin_to_read_beside_a_writer_miss_no_write_and_see_no_half_of_one() {
    let host = Host::start(|dir| Map::open_with(dir, shared().memory(8 << 20)).unwrap());
    let [writer, reader] = [(); 2].map(|()| host.join(shared().guest()));
    let (acknowledged, filler) = (AtomicU64::new(0), noise(1_u64, 20_000));
    let number = |found: &Option<Versioned>| {
        found.as_ref().map_or(0, |it| str::from_utf8(&it.value).unwrap().parse().unwrap())
    };

    // The filler retires a view every fifty writes.
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| {
            for sum in 1.. {
                let both = Transaction::new()
                    .add("a", 1)
                    .put(format!("new/{sum}"), "")
                    .put("m", &filler)
                    .add("z", 1);
                writer.apply(both).unwrap();
                acknowledged.store(sum, Ordering::SeqCst);
                if sum >= 400 && reader.clerk().view_reads() > 1_000 {
                    break;
                }
            }
        });
        while !writes.is_finished() {
            let least = acknowledged.load(Ordering::SeqCst);
            let found = reader.get_many(["a", "z"]).unwrap().1;
            let sum: u64 = number(&found[0]);
            assert!(sum >= least && sum == number(&found[1]), "{found:?} after {least}");
            assert!(reader.count(Keys::prefix("new/")).unwrap() >= sum);
        }
    });
}

#[test]
fn a_host_under_a_limit_on_the_size_of_files_has_no_view() {
    let host = Host::start(|dir| {
        setrlimit(Resource::Fsize, Rlimit { current: Some(20 << 20), maximum: Some(20 << 20) }).unwrap();
        open(dir)
    });
    let guest = host.join(shared().guest());
    (0..100).for_each(|_| drop(guest.get("key").unwrap()));
    assert_eq!((guest.snapshot().unwrap().get("key").unwrap(), guest.clerk().view_reads()), (None, 0));
}
