//! A shared map whose hosts each live for only a moment, while a guest stays: its upkeep, and the guest's long calls.

use std::future::poll_fn;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raftmap::backup::{Contents, Progress, Step};
use raftmap::blocking::Map;
use raftmap::results::{Event, Scan};
use raftmap::{Keys, OpenOptions, Pair};
use raftmap_storage::os::OsFs;
use raftmap_storage::snapshot::{self, SnapshotFileReader};
use raftmap_storage::types::Position;
use support::{DEADLINE, eventually_blocking, noise, pause_blocking};

use crate::shared_maps::{open, sessions, shared};

const PAIRS: u32 = 4_000;
const LIVE_BYTES: u64 = PAIRS as u64 * 1_020;

fn with_tables() -> OpenOptions {
    shared().memory(4 << 20)
}

fn guest_of(dir: &Path) -> Map {
    Map::open_with(dir, shared().guest()).unwrap()
}

fn load(map: &Map, rows: std::ops::Range<u32>) {
    map.load(rows.map(|row| (format!("key/{:04}", row % PAIRS), noise(row, 1_000)))).unwrap();
}

fn file_bytes(dir: &Path, prefix: &str) -> u64 {
    let files = std::fs::read_dir(dir).unwrap().map(Result::unwrap);
    let chosen = files.filter(|file| file.file_name().to_string_lossy().starts_with(prefix));
    // A running host may rename or unlink a file after the listing.
    chosen.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

/// The bound is the one that short runs of a private map keep.
#[test]
fn short_hosts_keep_the_tables_within_their_bound() {
    let dir = tempfile::tempdir().unwrap();
    let first = Map::open_with(dir.path(), with_tables()).unwrap();
    let guest = guest_of(dir.path());
    load(&first, 0..PAIRS);
    first.close().unwrap();

    for run in 0..20 {
        let host = Map::open_with(dir.path(), with_tables()).unwrap();
        guest.len().unwrap();
        load(&host, PAIRS + run * 300..PAIRS + (run + 1) * 300);
        host.close().unwrap();
        assert!(file_bytes(dir.path(), "table-") < LIVE_BYTES * 17 / 10, "after run {run}");
    }
}

#[test]
fn a_host_closes_although_its_guest_never_stops_writing() {
    let dir = tempfile::tempdir().unwrap();
    let mut host = Map::open_with(dir.path(), with_tables()).unwrap();
    let guest = guest_of(dir.path());
    let loaded = Arc::new(AtomicU32::new(0));
    let is_over = Arc::new(AtomicBool::new(false));
    let writer = std::thread::spawn({
        let (loaded, is_over) = (loaded.clone(), is_over.clone());
        move || {
            while !is_over.load(Ordering::SeqCst) {
                let next = loaded.fetch_add(200, Ordering::SeqCst);
                load(&guest, next..next + 200);
            }
        }
    });

    for round in 1..=3 {
        eventually_blocking("work on the tables", || loaded.load(Ordering::SeqCst) > round * PAIRS);
        let heir = Map::open_with(dir.path(), with_tables()).unwrap();
        let closing = std::thread::spawn(move || host.close().unwrap());
        eventually_blocking("the close", || closing.is_finished());
        host = heir;
    }

    is_over.store(true, Ordering::SeqCst);
    writer.join().unwrap();
    assert_eq!(host.len().unwrap(), u64::from(PAIRS));
}

#[test]
fn a_wasteful_log_is_compacted_by_a_host_that_closes_and_after_one_that_was_killed() {
    for is_killed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let host = open(dir.path());
        let guest = guest_of(dir.path());
        for round in 0..20_u32 {
            guest.put("key", noise(round, 50_000)).unwrap();
        }

        let _next = match is_killed {
            true => {
                host.crash();
                Some(open(dir.path()))
            }
            false => host.close().map(|()| None).unwrap(),
        };
        assert!(file_bytes(dir.path(), "") < 400_000, "killed: {is_killed}");
    }
}

#[test]
fn an_idle_watch_has_no_gap_although_the_closing_host_has_compacted_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let [host, heir] = [(); 2].map(|()| open(dir.path()));
    let mut watch = heir.watch(Keys::prefix("watched"), None).unwrap();
    let waiting_watches = || host.node().unwrap().metrics().unwrap().counters["map_followers_now"];
    eventually_blocking("the long poll", || waiting_watches() == 1);
    for round in 0..3_u32 {
        host.put("other", noise(round, 50_000)).unwrap();
    }
    host.delete("other").unwrap();

    host.close().unwrap();
    let version = heir.put("watched", "1").unwrap();
    let event = watch.next_timeout(DEADLINE).unwrap();
    assert!(matches!(event, Some(Event::Changes { index, .. }) if index == version), "{event:?}");
}

#[test]
fn the_session_of_a_killed_guest_goes_also_if_an_earlier_host_has_opened_it() {
    let dir = tempfile::tempdir().unwrap();
    let [host, heir] = [(); 2].map(|()| open(dir.path()));
    let guest = guest_of(dir.path());
    guest.put("key", "before").unwrap();
    host.close().unwrap();
    guest.put("key", "after").unwrap();

    assert_eq!(sessions(&heir), 1);
    guest.crash();
    eventually_blocking("the release", || sessions(&heir) == 0);
}

#[test]
fn a_guest_is_ready_after_a_takeover_that_outlasts_the_check() {
    // The check gives the new host only a second. That host may stall for so long in one takeover, but not in all.
    let was_ready = (0..5).any(|_| {
        let dir = tempfile::tempdir().unwrap();
        let host = open(dir.path());
        let guest = guest_of(dir.path());
        host.close().unwrap();

        let node = guest.node().unwrap();
        let checking = std::thread::spawn(move || node.readiness().unwrap());
        pause_blocking(Duration::from_millis(1_500));
        let _next = open(dir.path());
        checking.join().unwrap().is_ready()
    });
    assert!(was_ready);
}

/// Returns a callback for the progress of a backup that kills the host of `dir` and starts another, in each of the first `kills`
/// attempts. The map must take several parts, and have no snapshot. A false snapshot makes the hosts send the backup.
fn kill_hosts_during_backup(dir: &Path, host: Map, kills: u32) -> impl Fn(Progress) + Send + Sync + 'static {
    let dir = dir.to_owned();
    let false_snapshot = dir.join(snapshot::file_name(Position::new(1, 1)));
    std::fs::write(&false_snapshot, "").unwrap();

    let state = Mutex::new((Some(host), kills));
    move |progress| {
        let (host, kills) = &mut *state.lock().unwrap();
        if progress.step == Step::Receiving && *kills > 0 {
            *kills -= 1;
            host.take().unwrap().crash();
            std::fs::remove_file(&false_snapshot).unwrap();
            *host = Some(open(&dir));
            std::fs::write(&false_snapshot, "").unwrap();
        }
    }
}

fn pairs_of(backup: &Contents) -> Vec<Pair> {
    let (mut pairs, mut next) = (Vec::new(), Some(Scan::prefix("")));
    while let Some(scan) = next {
        let page = backup.scan(&scan);
        next = scan.next(&page);
        pairs.extend(page.pairs);
    }
    pairs
}

/// Returns what a backup holds after its header, which has the time of day.
fn content_of_backup(file: &Path) -> Vec<u8> {
    let reader = SnapshotFileReader::open_file(&OsFs, file).unwrap();
    reader.content().map(Result::unwrap).collect::<Vec<_>>().concat()
}

#[test]
fn a_guests_backup_equals_the_hosts_although_all_files_are_replaced_and_no_host_is_left() {
    for (options, pairs, compacts) in
        [(shared(), 1_500, false), (shared(), 1_500, true), (with_tables(), PAIRS, true)]
    {
        let home = tempfile::tempdir().unwrap();
        let [dir, of_host, of_guest] = ["map", "1", "2"].map(|name| home.path().join(name));
        let host = Map::open_with(&dir, options).unwrap();
        let guest = guest_of(&dir);
        load(&host, 0..pairs);
        host.put_for("stored", "1", Duration::from_secs(3_600)).unwrap();
        if compacts {
            host.compact().unwrap();
        }
        assert_eq!(file_bytes(&dir, "table-") > 0, pairs == PAIRS);

        // Only the log has these.
        guest.delete("key/0007").unwrap();
        guest.append("key/0008", "more").unwrap();
        guest.put_for("logged", "2", Duration::from_secs(3_600)).unwrap();
        let expected = host.backup(&of_host).unwrap();

        let host = Mutex::new(Some(host));
        let replace_files_and_crash = move |_: Progress| {
            let Some(host) = host.lock().unwrap().take() else { return };
            host.delete_all(Keys::all()).unwrap();
            host.compact().unwrap();
            host.crash();
        };
        let taken =
            guest.with_deadline(DEADLINE).backup_with_progress(&of_guest, replace_files_and_crash).unwrap();

        let [host_has, guest_has] = [&of_host, &of_guest].map(|file| Contents::open(file).unwrap());
        assert!(pairs_of(&guest_has) == pairs_of(&host_has));
        assert!(guest_has.ttl(b"stored").is_some() && guest_has.ttl(b"logged").is_some());
        // An entry may have advanced the log's clock between the two.
        assert!(taken.index > expected.index || content_of_backup(&of_guest) == content_of_backup(&of_host));
    }
}

#[test]
fn a_guest_whose_memory_is_too_small_for_the_hosts_changes_gets_its_backup_from_the_host() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let host = open(&dir);
    host.load((0..5_u32).map(|row| (row.to_string(), noise(row, 500_000)))).unwrap();
    let guest = Map::open_with(&dir, shared().guest().memory(1 << 20)).unwrap();

    // Only a backup that the host sends begins again when that host dies, and so has the last write.
    let hosts = Mutex::new((Some(host), None));
    let write_and_crash = move |_: Progress| {
        let (first, second) = &mut *hosts.lock().unwrap();
        let Some(host) = first.take() else { return };
        host.delete("0").unwrap();
        host.crash();
        *second = Some(open(&dir));
    };
    assert_eq!(guest.backup_with_progress(home.path().join("backup"), write_and_crash).unwrap().pairs, 4);
}

#[test]
fn a_guests_backup_of_a_damaged_table_comes_from_the_hosts_memory() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let host = open(&dir);
    host.load((0..10_u32).map(|row| (row.to_string(), noise(row, 500_000)))).unwrap();
    host.compact().unwrap();

    let files = std::fs::read_dir(&dir).unwrap().map(Result::unwrap);
    let tables = files.filter(|file| file.file_name().to_string_lossy().starts_with("table-"));
    let largest = tables.max_by_key(|table| table.metadata().map_or(0, |found| found.len())).unwrap();
    let table = std::fs::OpenOptions::new().write(true).open(largest.path()).unwrap();
    table.write_all_at(b"rot", 3_000_000).unwrap();

    assert_eq!(guest_of(&dir).backup(home.path().join("backup")).unwrap().pairs, 10);
}

#[test]
fn a_backup_begins_again_with_any_number_of_hosts() {
    let home = tempfile::tempdir().unwrap();
    let [dir, file] = ["map", "backup"].map(|name| home.path().join(name));
    let host = open(&dir);
    host.load((0..5_u32).map(|row| (row.to_string(), noise(row, 500_000)))).unwrap();
    let guest = guest_of(&dir);
    assert_eq!(guest.backup_with_progress(&file, kill_hosts_during_backup(&dir, host, 20)).unwrap().pairs, 5);
}

#[test]
fn a_backup_with_a_deadline_ends_although_no_host_lives_long_enough() {
    let home = tempfile::tempdir().unwrap();
    let [dir, file] = ["map", "backup"].map(|name| home.path().join(name));
    let host = open(&dir);
    host.load((0..5_u32).map(|row| (row.to_string(), noise(row, 500_000)))).unwrap();
    let hasty = guest_of(&dir).with_deadline(Duration::from_secs(1));

    // On a slow machine a single request may time out first.
    let ended = hasty.backup_with_progress(&file, kill_hosts_during_backup(&dir, host, 500));
    let failure = raftmap::chain(&ended.unwrap_err());
    assert!(failure.contains("host after host") || failure.contains("within 1s"), "{failure}");
}

#[test]
fn a_mirror_loads_although_host_after_host_lacks_the_history_of_its_earlier_pages() {
    let dir = tempfile::tempdir().unwrap();
    let mut host = open(dir.path());
    host.load((0..3_u32).map(|row| (format!("large/{row}"), noise(row, 600_000)))).unwrap();
    let guest = guest_of(dir.path());

    // The future is polled when a response has arrived, so the host changes between two requests.
    let mut loading = pin!(guest.clerk().mirror(Keys::prefix("large/")));
    let mut changes = 0..10;
    let mirror = guest.block_on(poll_fn(|context| {
        if changes.next().is_some() {
            host.put("other", "").unwrap();
            host.compact().unwrap();
            host.clone().crash();
            host = open(dir.path());
        }
        loading.as_mut().poll(context)
    }));
    assert_eq!(mirror.unwrap().view().unwrap().len(), 3);
}

#[test]
fn a_backup_that_cannot_connect_says_why() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("map");
    let _host = open(&dir);
    let guest = guest_of(&dir);
    std::fs::remove_file(dir.join("SOCKET")).unwrap();
    let refusal = raftmap::chain(&guest.backup(home.path().join("backup")).unwrap_err());
    assert!(refusal.contains("cannot be reached through `SOCKET`"), "{refusal}");
}

/// A host does that to a process that is paused for long between its connection and its hello.
#[test]
fn a_backup_connects_again_if_the_host_hangs_up_before_its_welcome() {
    let home = tempfile::tempdir().unwrap();
    let (dir, aside) = (home.path().join("map"), home.path().join("socket"));
    let _host = open(&dir);
    let guest = guest_of(&dir);
    std::fs::rename(dir.join("SOCKET"), &aside).unwrap();
    let listener = UnixListener::bind(dir.join("SOCKET")).unwrap();

    let hang_up = std::thread::spawn(move || {
        let _connection = listener.accept().unwrap();
        std::fs::rename(aside, dir.join("SOCKET")).unwrap();
    });
    guest.backup(home.path().join("backup")).unwrap();
    eventually_blocking("the first connection", || hang_up.is_finished().then_some(()));
}

#[cfg(target_os = "linux")]
#[test]
fn a_backup_takes_any_free_place_of_the_host_and_names_the_limit_if_there_is_none() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    crate::child::run_in_own_process(|home| {
        // The host reads its limit once, and then has places for 24 guests that may write and 4 that only read.
        let [dir, file] = ["map", "backup"].map(|name| home.join(name));
        let limits = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(64), ..limits }).unwrap();
        let _host = open(&dir);
        let guest = guest_of(&dir);
        setrlimit(Resource::Nofile, Rlimit { current: limits.maximum, ..limits }).unwrap();
        let join = |options: OpenOptions| Map::open_with(&dir, options.lock_timeout(Duration::ZERO)).ok();

        let _readers = Vec::from_iter(std::iter::from_fn(|| join(shared().read_only())));
        guest.backup(&file).unwrap();

        // The place of that backup becomes free a moment after its end.
        let _writers = [(); 23].map(|()| eventually_blocking("a place", || join(shared().guest())));
        let refusal = raftmap::chain(&guest.backup(&file).unwrap_err());
        assert!(refusal.contains("as many guests as it may"), "{refusal}");
    });
}

#[test]
fn a_watch_resumes_after_closes_that_compact_unless_its_keys_have_changed() {
    let dir = tempfile::tempdir().unwrap();
    let compact_and_close = |map: Map| {
        map.put("other", noise(0_u32, 50_000)).unwrap();
        map.delete("other").unwrap();
        map.close().unwrap();
    };
    let first_event = |map: &Map, prefix, after| {
        let mut watch = map.watch(Keys::prefix(prefix), Some(after)).unwrap();
        map.put(format!("{prefix}next"), "1").unwrap();
        watch.next_timeout(DEADLINE).unwrap().unwrap()
    };

    let map = open(dir.path());
    let start = map.put("news/old", "1").unwrap();
    let Event::Changes { index: last, .. } = first_event(&map, "mail/", start) else { panic!("a gap") };
    map.close().unwrap();

    // These runs do not watch.
    let map = open(dir.path());
    map.delete("news/old").unwrap();
    compact_and_close(map);
    compact_and_close(open(dir.path()));

    let map = open(dir.path());
    let resumed = first_event(&map, "mail/", last);
    assert!(matches!(resumed, Event::Changes { index, .. } if index > last), "{resumed:?}");
    assert!(matches!(first_event(&map, "news/", last), Event::Gap { .. }));

    // A killed run leaves the summary of an older snapshot.
    map.compact().unwrap();
    map.crash();
    assert!(matches!(first_event(&open(dir.path()), "mail/", last), Event::Gap { .. }));
}
