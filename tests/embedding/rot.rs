//! A private map goes on beside a damaged block of a table.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::{Error, Keys, OpenOptions, Transaction};
use support::noise;

const PAIRS: u32 = 600;
/// This pair lies in the block that [`rot_pair`] damages.
const BAD: u32 = 300;

/// Opens a map whose memory is too small for a copy of its pairs.
fn open(dir: &Path) -> Map {
    Map::open_with(dir, OpenOptions::new().memory(2 << 20)).unwrap()
}

fn key(number: u32) -> String {
    format!("key/{number:04}")
}

/// Creates a closed map with one table, which also has what `prepare` writes.
fn create(prepare: impl FnOnce(&Map)) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let map = open(dir.path());
    for first in (0..PAIRS).step_by(30) {
        map.load((first..first + 30).map(|number| (key(number), noise(number, 1_000)))).unwrap();
    }
    prepare(&map);
    map.compact().unwrap();
    map.crash();
    dir
}

/// Flips a bit of `text` in the one table that has it, after skipping so many of its occurrences.
fn rot(dir: &Path, text: &str, skipped: usize) {
    let find =
        |bytes: &[u8]| (0..bytes.len()).filter(|at| bytes[*at..].starts_with(text.as_bytes())).nth(skipped);
    let mut count = 0;
    for file in std::fs::read_dir(dir).unwrap().map(Result::unwrap) {
        if file.file_name().to_string_lossy().starts_with("table-")
            && let Some(offset) = find(&std::fs::read(file.path()).unwrap())
        {
            let file = std::fs::OpenOptions::new().read(true).write(true).open(file.path()).unwrap();
            let mut byte = [0];
            file.read_exact_at(&mut byte, offset as u64).unwrap();
            file.write_all_at(&[byte[0] ^ 1], offset as u64).unwrap();
            count += 1;
        }
    }
    assert_eq!(count, 1);
}

fn rot_pair(dir: &Path) {
    rot(dir, &noise(BAD, 1_000)[..16], 0);
}

#[track_caller]
fn assert_damaged<T>(result: raftmap::Result<T>) {
    let error = result.err();
    assert!(matches!(&error, Some(Error::Damaged { why, .. }) if why.contains("table-")), "{error:?}");
}

#[test]
fn each_kind_of_write_fails_alone_and_the_map_opens_after_a_crash() {
    let dir = create(|_| {});
    rot_pair(dir.path());
    let writes: [fn(&Map) -> raftmap::Result<()>; 4] = [
        |map| map.put(key(BAD), "new").map(drop),
        |map| map.delete(key(BAD)).map(drop),
        |map| {
            map.apply(Transaction::new().put(key(0), "half").touch(key(BAD), Duration::from_secs(9)))
                .map(drop)
        },
        |map| map.apply(Transaction::new().clear(Keys::prefix("key/0"))).map(drop),
    ];

    for (round, write) in (1..).zip(writes) {
        // The map forgets the damage, so that this write meets it unprepared.
        let _absent_at_first = std::fs::remove_file(dir.path().join("SCRUB"));
        let map = open(dir.path());
        assert_damaged(write(&map));
        map.put(key(round), "new").unwrap();
        map.crash();
    }

    let map = open(dir.path());
    assert_eq!(map.get(key(0)).unwrap().unwrap().value, noise(0_u32, 1_000));
    assert!((1..=4).all(|round| map.get(key(round)).unwrap().unwrap().value == "new"));
    assert_eq!(map.len().unwrap() as u32, PAIRS);
}

#[test]
fn other_keys_expire_and_writes_go_on_after_the_ttl_of_a_damaged_pair_has_ended() {
    let dir = create(|_| {});
    let map = open(dir.path());
    let ttl = Duration::from_millis(300);
    // The close flushes so long a log.
    map.apply(Transaction::new().touch(key(BAD), ttl).put("long", noise(0_u32, 140_000))).unwrap();
    map.close().unwrap();
    rot_pair(dir.path());

    let map = open(dir.path());
    map.apply(Transaction::new().touch(key(0), ttl)).unwrap();
    support::eventually_blocking("the key expires", || map.get(key(0)).unwrap().is_none().then_some(()));
    map.put(key(1), "new").unwrap();
    map.crash();

    // The replay removes the same keys as in an intact map, so every later write has the same outcome.
    let map = open(dir.path());
    assert_eq!(map.get(key(1)).unwrap().unwrap().value, "new");
    assert_eq!((map.get(key(BAD)).unwrap(), map.len().unwrap() as u32), (None, PAIRS - 1));

    // Its tombstone also answers for the key once it lies in a table.
    map.put("long", noise(1_u32, 140_000)).unwrap();
    map.close().unwrap();
    assert_eq!(open(dir.path()).get(key(BAD)).unwrap(), None);
}

#[test]
fn ttls_run_while_the_map_is_closed_although_the_first_write_with_one_met_the_damage() {
    let dir = create(|_| {});
    rot_pair(dir.path());
    let (map, ttl) = (open(dir.path()), Duration::from_secs(3_600));
    assert_damaged(map.put_for(key(BAD), "new", ttl));
    map.put_for("key", "", ttl).unwrap();
    map.crash();
    support::pause_blocking(Duration::from_millis(500));

    let left = open(dir.path()).get_with_ttl(["key"]).unwrap().remove(0).unwrap().left.unwrap();
    assert!(left < ttl - Duration::from_millis(490), "{left:?}");
}

#[test]
fn a_map_that_cannot_list_its_expired_keys_serves_reads_without_them_and_refuses_writes() {
    let names = [1, 2, 3].map(|number| format!("{number}/{}", noise(PAIRS + number, 40)));
    // The keys must outlive the close, which takes long on a busy machine.
    let create_with_ttls = |millis| {
        let dir = create(|_| {});
        let map = open(dir.path());
        let ttl = Duration::from_millis(millis);
        let ttls = names.iter().fold(Transaction::new(), |all, name| all.put_for(name, "token", ttl));
        map.apply(ttls.put("long", noise(0_u32, 140_000))).unwrap();
        map.close().unwrap();
        let reader = Map::open_with(dir.path(), OpenOptions::new().read_only()).unwrap();
        reader.get(&names[0]).unwrap().map(|_| dir)
    };
    let dir = [500, 5_000, 50_000].into_iter().find_map(create_with_ttls).unwrap();
    // The key is stored with its value, with its TTL, and in the queue.
    rot(dir.path(), &names[1][10..], 2);

    let map = open(dir.path());
    support::eventually_blocking("the key expires", || map.get(&names[1]).unwrap().is_none().then_some(()));
    assert_damaged(map.put(key(0), "new"));
    map.close().unwrap();
    assert!(open(dir.path()).get(key(0)).unwrap().is_some());
}

#[test]
fn a_claim_of_an_earlier_run_in_a_damaged_block_holds_up_no_write() {
    let name = format!("{}/{}", key(BAD), noise(PAIRS, 40));
    let dir = create(|map| {
        let lease = map.lease(Duration::from_secs(9_000)).unwrap();
        let claims = ["intact", &name].map(|name| {
            map.compact().unwrap();
            lease.claim(name, "holder").unwrap()
        });
        std::mem::forget((claims, lease));
    });
    rot(dir.path(), &name[20..], 0);

    let map = open(dir.path());
    assert_damaged(map.get(&name));
    assert_eq!(map.get("intact").unwrap(), None);
    map.put(key(0), "new").unwrap();
}

#[test]
fn a_salvage_names_a_queue_that_has_lost_jobs_and_all_its_other_jobs_run() {
    use raftmap::restore::{AcceptLostWrites, Loss};

    let value = |number| noise(PAIRS + number, 1_000);
    let dir = create(|map| {
        let queue = map.queue("jobs").with_ttl(Duration::from_secs(9_000));
        (0..60).for_each(|number| queue.push(value(number)).unwrap());
        std::mem::forget(queue.take().unwrap());
    });
    // A salvage would mend a single wrong byte.
    for part in [100..116, 200..216, 300..316] {
        rot(dir.path(), &value(30)[part], 0);
    }

    let (found, new) = (raftmap::restore::look(&[dir.path().into()]).unwrap(), tempfile::tempdir().unwrap());
    assert!(found.losses().any(|loss| matches!(loss, Ok(Loss::Queue(name)) if name == "jobs")));
    found.restore_alone(new.path(), AcceptLostWrites).unwrap();

    let queue = open(new.path()).queue("jobs");
    let waiting = queue.counts().unwrap().waiting;
    let finished =
        std::iter::from_fn(|| queue.take_timeout(Duration::ZERO).unwrap().map(|job| job.done().unwrap()))
            .count();
    assert!((40..60).contains(&finished) && finished as u64 == waiting, "{finished} of {waiting}");
    assert_eq!(queue.counts().unwrap(), raftmap::queue::Counts::default());
}

#[test]
fn an_open_is_refused_with_the_remedy_if_an_acknowledged_write_needs_the_damaged_block() {
    let dir = create(|_| {});
    let map = open(dir.path());
    map.put(key(BAD), "acknowledged").unwrap();
    map.crash();
    rot_pair(dir.path());

    let refused = Map::open(dir.path()).map(drop).unwrap_err();
    let message = format!("{refused:?}");
    assert!(message.contains("table-") && message.contains("raftmap::restore"), "{message}");
}

#[test]
fn a_map_that_is_intact_in_memory_is_backed_up_and_rewrites_its_damaged_table() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("map");
    let map = Map::open(&data).unwrap();
    map.apply(Transaction::new().put("session", "token").touch("session", Duration::from_secs(9_000)))
        .unwrap();
    map.load(
        (0..PAIRS).map(|number| (key(number), noise(number, if number == BAD { 1_000 } else { 7_500 }))),
    )
    .unwrap();
    map.compact().unwrap();
    rot_pair(&data);

    assert_eq!(map.backup(dir.path().join("backup")).unwrap().pairs as u32, PAIRS + 1);
    map.put(key(0), "new").unwrap();
    // This merge finds the damage.
    let _may_fail = map.compact();
    map.close().unwrap();

    let map = Map::open(&data).unwrap();
    assert_eq!(map.range(Keys::all()).map(Result::unwrap).count() as u32, PAIRS + 1);
    assert!(map.get_with_ttl(["session"]).unwrap()[0].as_ref().is_some_and(|found| found.left.is_some()));
}
