//! What a map leaves in its process: nothing in a forked child, nothing after its close, and no thread that takes a signal.
//!
//! The tests compare everything that the kernel lists for the process, so they also notice a kind of file that is added later.

#![cfg(target_os = "linux")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use raftmap::OpenOptions;
use raftmap::blocking::Map;
use rustix::process::Signal;
use support::{eventually_blocking, free_address};

use crate::child::run_in_own_process;
use crate::forks::run_in_forked_child;
use crate::handles::{Handles, MapKind};

/// Each kind of map opens in this directory. A guest or a client comes with its host or its server.
type Opener = fn(&Path) -> (Map, Option<Map>);

const OPENERS: [(&str, Opener); 6] = [
    ("private", |dir| (open_with_tables(dir, OpenOptions::new()), None)),
    ("host", |dir| (open_with_tables(dir, OpenOptions::new().shared()), None)),
    ("guest", |dir| {
        let host = open_with_tables(dir, OpenOptions::new().shared());
        (Map::open_with(dir, OpenOptions::new().guest()).unwrap(), Some(host))
    }),
    ("guest that took over", |dir| {
        let host = open_with_tables(dir, OpenOptions::new().shared());
        let guest = Map::open_with(dir, OpenOptions::new().shared()).unwrap();
        host.clone().close().unwrap();
        guest.put("key", "value").unwrap();
        (guest, Some(host))
    }),
    ("member", |dir| MapKind::Start.open_map(dir)),
    ("client", |dir| MapKind::Connect.open_map(dir)),
];

/// Opens a map that has tables, a snapshot and sealed segments.
fn open_with_tables(dir: &Path, options: OpenOptions) -> Map {
    let map = Map::open_with(dir, options.memory(8 << 20)).unwrap();
    fill(&map);
    let mut names = std::fs::read_dir(dir).unwrap().flatten().map(|file| file.file_name());
    assert!(names.any(|name| name.to_string_lossy().contains("table")), "the map has tables");
    map
}

fn fill(map: &Map) {
    map.load((0..1_500).map(|number| (format!("filling/{number}"), vec![number as u8; 4_000]))).unwrap();
    map.compact().unwrap();
}

/// Every descriptor of this process with what it refers to, and every mapped file.
fn holdings() -> BTreeSet<String> {
    // The listing's own descriptor is closed again before the links are read.
    let links = Vec::from_iter(std::fs::read_dir("/proc/self/fd").unwrap().map(|link| link.unwrap().path()));
    let describe = |link: &Path| Some(format!("{link:?} -> {:?}", std::fs::read_link(link).ok()?));
    let mut holdings = BTreeSet::from_iter(links.iter().filter_map(|link| describe(link)));

    // The C library loads its modules for names when it first needs them.
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    let files = maps.lines().filter_map(|line| Some(&line[line.find('/')?..]));
    holdings.extend(files.filter(|file| !file.contains(".so")).map(str::to_owned));
    holdings
}

/// The holdings before any map is opened. They include the socket by which the tests reserve their ports.
fn holdings_at_start() -> BTreeSet<String> {
    free_address();
    holdings()
}

/// Forks, checks that the child has no more than `before` and the socket of its verdict, and then lets it do `work`.
fn assert_child_keeps_nothing(kind: &str, before: &BTreeSet<String>, work: impl FnOnce()) {
    run_in_forked_child((), |()| {
        // The allocator of a new thread reads the kernel's settings, at which a fork may catch it.
        let is_setting = |held: &&String| held.contains("-> \"/sys/") || held.contains("-> \"/proc/sys/");
        let now = holdings();
        let kept = Vec::from_iter(now.difference(before).filter(|held| !is_setting(held)));
        assert!(kept.len() == 1 && kept[0].contains("socket:"), "the child of a {kind} keeps {kept:#?}");
        work();
    });
}

#[test]
fn a_forked_child_has_no_descriptor_and_no_mapped_file_of_any_kind_of_map() {
    run_in_own_process(|dir| {
        let before = holdings_at_start();
        for (kind, open) in OPENERS {
            let (map, _server) = open(&dir.join(kind));
            let _handles = Handles::of(&map);
            assert_child_keeps_nothing(kind, &before, || {
                let (own, _server) = open(&dir.join(format!("child of a {kind}")));
                own.put("key", "value").unwrap();
            });
            map.put("key", "value").unwrap();
        }
    });
}

#[test]
fn a_forked_child_has_no_file_of_a_map_that_is_open_for_reading() {
    run_in_own_process(|dir| {
        let before = holdings_at_start();
        let map = open_with_tables(dir, OpenOptions::new().max_raft_state(4 << 20));
        (0..40).for_each(|_| _ = map.put("in the log", vec![1; 50_000]).unwrap());
        map.close().unwrap();

        let _reader = Map::open_with(dir, OpenOptions::new().read_only()).unwrap();
        assert_child_keeps_nothing("reader", &before, || ());
    });
}

#[test]
fn a_fork_at_any_moment_of_merges_backups_and_takeovers_keeps_nothing() {
    run_in_own_process(|dir| {
        let (before, is_done) = (holdings_at_start(), AtomicBool::new(false));
        let work = || {
            let mut host = open_with_tables(&dir.join("map"), OpenOptions::new().shared());
            for round in 0..3 {
                let options = OpenOptions::new().shared().memory(8 << 20);
                let guest = Map::open_with(dir.join("map"), options).unwrap();
                fill(&guest);
                guest.backup(dir.join(format!("backup-{round}"))).unwrap();
                std::mem::replace(&mut host, guest).close().unwrap();
            }
        };
        std::thread::scope(|scope| {
            let worker = scope.spawn(|| {
                let worked = catch_unwind(AssertUnwindSafe(work));
                is_done.store(true, Ordering::Relaxed);
                worked.unwrap();
            });
            while !is_done.load(Ordering::Relaxed) {
                assert_child_keeps_nothing("busy map", &before, || ());
            }
            worker.join().unwrap();
        });
    });
}

#[test]
fn a_forked_child_has_no_listener_and_no_connection_of_redis_or_http() {
    run_in_own_process(|dir| {
        let (runtime, any_port) = (tokio::runtime::Runtime::new().unwrap(), (Ipv4Addr::LOCALHOST, 0).into());
        let mut before = holdings_at_start();
        let node = runtime.block_on(raftmap::Node::open(dir)).unwrap();
        let options = raftmap::redis::Options::new(any_port);
        let redis = runtime.block_on(raftmap::redis::listen(&node, &options)).unwrap();
        let http = runtime.block_on(raftmap::http::listen(any_port)).unwrap();

        // The clients' ends are the program's. An answer shows that the other end was accepted.
        let requests = [
            (redis.address(), "PING\r\n"),
            (http.address(), "GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        ];
        let _clients = requests.map(|(address, request)| {
            let mut client = TcpStream::connect(address).unwrap();
            std::io::Write::write_all(&mut client, request.as_bytes()).unwrap();
            std::io::Read::read_exact(&mut client, &mut [0]).unwrap();
            let link = format!("/proc/self/fd/{}\"", std::os::fd::AsRawFd::as_raw_fd(&client));
            before.extend(holdings().into_iter().filter(|held| held.contains(&link)));
            client
        });
        assert_child_keeps_nothing("listener", &before, || ());
    });
}

/// A daemon closes all its descriptors, and then reuses their numbers. That is safe only if none of them is the library's or
/// tokio's any more, from the moment at which the close returns, and although the program still has its handles.
#[test]
fn a_closed_map_leaves_no_descriptor_that_a_daemon_could_close() {
    run_in_own_process(|dir| {
        let before = holdings_at_start();
        for round in 0..2 {
            for (kind, open) in OPENERS {
                let (map, server) = open(&dir.join(format!("{kind} {round}")));
                let _handles = Handles::of(&map);
                map.close().unwrap();
                server.iter().for_each(|server| server.clone().close().unwrap());

                // glibc reads this file once, and may do so on a thread that is still ending (P92).
                let mut now = holdings();
                now.retain(|held| !held.contains("/proc/sys/vm/overcommit_memory"));
                assert!(
                    now == before,
                    "a closed {kind} keeps {:#?}",
                    Vec::from_iter(now.difference(&before))
                );
            }
        }
    });
}

/// The name and the mask of blocked signals of each thread, by its id.
fn signal_masks() -> BTreeMap<String, (String, u64)> {
    let threads = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let statuses = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("status")));
    let of_one = |status: String| {
        let fields: BTreeMap<_, _> = status.lines().filter_map(|line| line.split_once(":\t")).collect();
        let mask = u64::from_str_radix(fields["SigBlk"], 16).unwrap();
        // A thread that has just ended shows no mask, and no threads.
        (fields["Threads"] != "0").then(|| (fields["Pid"].to_owned(), (fields["Name"].to_owned(), mask)))
    };
    statuses.filter_map(of_one).collect()
}

fn mask_of(signals: &[Signal]) -> u64 {
    signals.iter().map(|signal| 1 << (signal.as_raw() - 1)).sum()
}

/// A message of the program would overwrite that file.
#[test]
fn no_file_of_a_map_takes_the_place_of_a_standard_stream_that_a_daemon_has_closed() {
    run_in_own_process(|dir| {
        let has_only_null_streams = |()| {
            fork::close_fd().unwrap();
            let _map = Map::open_with(dir, OpenOptions::new().shared()).unwrap();
            for stream in 0..3 {
                assert_eq!(
                    std::fs::read_link(format!("/proc/self/fd/{stream}")).unwrap(),
                    Path::new("/dev/null")
                );
            }
        };
        run_in_forked_child((), has_only_null_streams);
    });
}

#[test]
fn every_thread_of_a_map_blocks_asynchronous_signals_and_the_programs_threads_are_unchanged() {
    let asynchronous = mask_of(&[
        Signal::HUP,
        Signal::INT,
        Signal::QUIT,
        Signal::TERM,
        Signal::USR1,
        Signal::ALARM,
        Signal::CHILD,
    ]);
    let synchronous = mask_of(&[Signal::SEGV, Signal::BUS, Signal::FPE, Signal::ILL]);
    run_in_own_process(|dir| {
        let of_the_program = signal_masks();
        let of_the_library = || signal_masks().into_iter().filter(|(id, _)| !of_the_program.contains_key(id));
        std::thread::scope(|scope| {
            // This thread watches, so it also sees the threads that live for only a part of the work.
            let worker = scope.spawn(|| {
                let own_id = rustix::thread::gettid().as_raw_nonzero().to_string();
                let own_mask = signal_masks()[&own_id].1;
                let maps = OPENERS.map(|(kind, open)| open(&dir.join(kind)));
                for (map, _) in &maps {
                    drop(Handles::of(map));
                    map.backup(dir.join(format!("backup-{:?}", map.cluster_id()))).ok();
                    map.block_on(async { tokio::spawn(async {}).await }).unwrap();
                }
                assert_eq!(signal_masks()[&own_id].1, own_mask);
                maps
            });
            while !worker.is_finished() {
                // A new thread has its creator's name until it has set its own.
                for (_, (name, mask)) in of_the_library().filter(|(_, (name, _))| name.starts_with("raftmap"))
                {
                    assert_eq!(mask & asynchronous, asynchronous, "{name}");
                }
                support::pause_blocking(std::time::Duration::from_millis(2));
            }

            // The C library blocks all signals for a moment while a thread starts or ends.
            let _maps = worker.join().unwrap();
            eventually_blocking("all other threads to block just the asynchronous signals", || {
                let is_wrong =
                    |(_, (_, mask)): &(_, (_, u64))| mask & (asynchronous | synchronous) != asynchronous;
                let wrong = Vec::from_iter(of_the_library().filter(is_wrong));
                if wrong.is_empty() { Ok(()) } else { Err(wrong) }
            });
        });
    });
}
