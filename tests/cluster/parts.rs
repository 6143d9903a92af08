//! Subsets of a data directory's files, and mixes of two moments of it. Each opens with all writes of a moment, or is refused with
//! the name of a file and left as it is.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::results::Scan;
use raftmap::server::start::open::open_node;
use raftmap::settings::MAX_RAFT_STATE_MIN;
use raftmap::storage::names::is_data_dir_file_name;
use raftmap::storage::os::OsFs;
use raftmap::storage::random::SplitMix64;
use raftmap::storage::types::ClusterId;
use raftmap::{Clerk, Node, NodeConfig, NodeOptions, OpenOptions, restore};
use support::{Nodes, WAIT_UNIT, eventually};

const KEYS: u32 = 200;
/// The writes between two moments: within one segment, over several, and over several snapshots.
const WRITES_BETWEEN_MOMENTS: [u32; 4] = [KEYS, 1, 60, 400];
const DRAWS: usize = 48;

type Files = BTreeMap<String, Vec<u8>>;

/// A directory after the first `writes`.
struct Moment {
    files: Files,
    writes: u32,
}

/// Who opens the directory; a member with this much memory.
enum Owner {
    Private(OpenOptions),
    Member(Box<NodeConfig>, u64),
}

fn read_files(dir: &Path) -> Files {
    let names = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let ours = names.filter(|name| is_data_dir_file_name(name));
    ours.map(|name| (std::fs::read(dir.join(&name)).unwrap(), name))
        .map(|(bytes, name)| (name, bytes))
        .collect()
}

async fn write(clerk: &Clerk, numbers: std::ops::Range<u32>) {
    for number in numbers {
        clerk.put(format!("{:03}", number % KEYS), format!("{number:08}").repeat(2_200)).await.unwrap();
    }
}

/// The number of writes that these values are the result of. Fails unless that is a prefix of all writes.
fn count_writes(found: &restore::Found) -> u32 {
    let mut numbers = BTreeSet::new();
    let mut rest = Some(Scan::prefix(""));
    while let Some(scan) = rest {
        let page = found.scan(&scan).unwrap();
        numbers.extend(
            page.pairs.iter().map(|pair| str::from_utf8(&pair.value[..8]).unwrap().parse::<u32>().unwrap()),
        );
        rest = scan.next(&page);
    }
    let writes = numbers.last().map_or(0, |last| last + 1);
    assert!(numbers.iter().copied().eq(writes.saturating_sub(KEYS)..writes), "{numbers:?}");
    writes
}

impl Owner {
    async fn open(&self, dir: &Path) -> Result<(), String> {
        match self {
            Self::Private(options) => {
                Node::open_with(dir, options.clone())
                    .await
                    .map_err(|error| raftmap::chain(&error))?
                    .shutdown()
                    .await
                    .unwrap();
            }
            Self::Member(config, memory) => {
                let options =
                    NodeOptions::from(NodeConfig { dir: dir.into(), ..(**config).clone() }).memory(*memory);
                open_node(&OsFs, &options, ClusterId::default()).map_err(|error| raftmap::chain(&error))?;
            }
        }
        Ok(())
    }

    /// Returns whether `files` open. They must then have the first `writes`, or more.
    async fn check(&self, files: &Files, writes: u32) -> bool {
        let temp = tempfile::tempdir().unwrap();
        let dir: PathBuf = temp.path().into();
        files.iter().for_each(|(name, bytes)| std::fs::write(dir.join(name), bytes).unwrap());
        let names = Vec::from_iter(files.keys());
        if let Err(refusal) = self.open(&dir).await {
            let names_file = refusal.split(['/', ':', ' ']).any(is_data_dir_file_name);
            assert!(names_file, "{refusal}: {names:?}");
            assert!(read_files(&dir) == *files, "{refusal} has changed {names:?}");
            return false;
        }
        let found = restore::look(&[dir]).unwrap();
        assert!(
            count_writes(&found) >= writes,
            "{names:?} open with {} of {writes} writes",
            count_writes(&found)
        );
        // A member cannot tell such a file from one that its leader has just sent, and the others have what it holds.
        let beyond = files.keys().filter(|name| last_index_of(name) > Some(found.index()));
        assert!(matches!(self, Self::Member(..)) || beyond.count() == 0, "{names:?} have lost a later file");
        true
    }

    async fn check_subsets_and_mixes(&self, moments: &[Moment]) {
        let mut random = SplitMix64(66);
        for Moment { files, writes } in moments {
            assert!(self.check(files, *writes).await);
        }
        let mut opened = 0;
        for draw in 0..DRAWS {
            let at = random.below(moments.len() as u64 - 1) as usize;
            let (earlier, later) = (&moments[at], &moments[at + 1]);
            let (base, other) = if random.below(2) == 0 { (earlier, later) } else { (later, earlier) };
            let is_subset = draw % 3 == 0;
            let share = [2, 5, 9][random.below(3) as usize];
            let mut files = base.files.clone();
            for name in BTreeSet::from_iter(base.files.keys().chain(other.files.keys())) {
                match (random.below(10) < share, other.files.get(name).filter(|_| !is_subset)) {
                    (false, _) => {}
                    (true, Some(bytes)) => _ = files.insert(name.clone(), bytes.clone()),
                    (true, None) if is_subset || random.below(2) == 0 => _ = files.remove(name),
                    (true, None) => {}
                }
            }
            let has_later_mark =
                later.files.keys().any(|name| name.starts_with("end-") && files.contains_key(name));
            let moment = if is_subset {
                base
            } else if has_later_mark {
                later
            } else {
                earlier
            };
            opened += usize::from(!files.is_empty() && self.check(&files, moment.writes).await);
        }
        assert!((1..DRAWS).contains(&opened), "{opened}");
        for pair in moments.windows(2) {
            let is_segment = |(name, _): &(String, Vec<u8>)| name.starts_with("seg-");
            let mut files = pair[1].files.clone();
            files.extend(pair[0].files.clone().into_iter().filter(is_segment));
            self.check(&files, pair[1].writes).await;
            files.retain(|name, _| {
                !name.starts_with("end-") && (!name.starts_with("seg-") || pair[0].files.contains_key(name))
            });
            files.extend(pair[0].files.clone());
            self.check(&files, pair[0].writes).await;
        }
    }
}

/// The last index in the name of a snapshot or a table.
fn last_index_of(name: &str) -> Option<u64> {
    let digits = name.strip_prefix("snap-").or_else(|| name.strip_prefix("table-")?.get(17..))?;
    u64::from_str_radix(&digits[..16], 16).ok()
}

fn assert_has_tables(moments: &[Moment], expected: bool) {
    let has = |prefix| moments.last().unwrap().files.keys().any(|name| name.starts_with(prefix));
    assert_eq!((has("snap-"), has("table-")), (true, expected));
}

async fn check_private_map(memory: u64, has_tables: bool) {
    let dir = tempfile::tempdir().unwrap();
    let options = OpenOptions::new().memory(memory).max_raft_state(MAX_RAFT_STATE_MIN.max(2 << 20));
    let mut moments: Vec<Moment> = Vec::new();
    for count in WRITES_BETWEEN_MOMENTS {
        let map = Node::open_with(dir.path(), options.clone()).await.unwrap();
        let before = moments.last().map_or(0, |moment| moment.writes);
        write(&map, before..before + count).await;
        map.shutdown().await.unwrap();
        moments.push(Moment { files: read_files(dir.path()), writes: before + count });
    }
    assert_has_tables(&moments, has_tables);
    Owner::Private(options).check_subsets_and_mixes(&moments).await;
}

async fn check_member(memory: u64, has_tables: bool) {
    let mut nodes = Nodes::prepare(3);
    nodes
        .configs
        .values_mut()
        .for_each(|config| config.max_raft_state = Some(MAX_RAFT_STATE_MIN.max(2 << 20)));
    let adjust = |options: NodeOptions| {
        options.memory(memory).wait_unit(WAIT_UNIT / 10).startup_wait(Duration::from_secs(1))
    };
    for id in 1..=3 {
        nodes.spawn_with(id, adjust).await;
    }
    nodes.init().await;
    eventually("a quota", async || nodes[1].set_quota(Some(1 << 30)).await).await;
    let mut moments: Vec<Moment> = Vec::new();
    for count in WRITES_BETWEEN_MOMENTS {
        let before = moments.last().map_or(0, |moment| moment.writes);
        write(&nodes[1], before..before + count).await;
        nodes.wait_all_applied().await;
        nodes.shutdown(3).await;
        moments.push(Moment { files: read_files(&nodes.configs[&3].dir), writes: before + count });
        nodes.spawn_with(3, adjust).await;
    }
    assert_has_tables(&moments, has_tables);
    Owner::Member(nodes.configs[&3].clone().into(), memory).check_subsets_and_mixes(&moments).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_part_of_a_private_map_in_memory_passes_for_the_whole() {
    check_private_map(256 << 20, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_part_of_a_private_map_in_tables_passes_for_the_whole() {
    check_private_map(8 << 20, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_part_of_a_member_in_memory_passes_for_the_whole() {
    check_member(256 << 20, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_part_of_a_member_in_tables_passes_for_the_whole() {
    check_member(16 << 20, true).await;
}
