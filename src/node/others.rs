//! What a member remembers of the others: from which directory each ran last, and how often it had been
//! started there.
//!
//! Two clusters of one user may share authority, ids and limits, so that nothing else tells a directory of
//! the one from that of the other. Each hello says by which disk its sender knows the receiver
//! ([`Hello::knowing`]). Where one side does not know the other's disk, that one was replaced: disks come new
//! and never return, so the new one has met this side as it is, or nobody yet. Where neither knows the
//! other's, a directory came back that belongs to another history.
//!
//! Version 0.1.0 kept no such memory. Beside a log of its making each founder counts as met on the disk
//! [`GONE`] until it is met again, so that an emptied one does not take itself for one that comes late.
//!
//! `PEERS`, replaced as a whole. Once rosters name disks, the log says the same. That it is there also keeps an emptied
//! node that was told of nobody from beginning a log:
//!
//! | bytes       | field                                                        |
//! |-------------|--------------------------------------------------------------|
//! | 8           | magic `RAFTPEER`                                             |
//! | 4           | format version, 1                                            |
//! | 32 for each | node id (8), disk id (16), starts (8); ids ascend            |
//! | 32          | BLAKE3 of all before                                         |
//!
//! Integers are little-endian.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use raftmap_storage::fs::{File, Fs, read_exact_at, write_all_at};
use raftmap_storage::types::{DiskId, NodeId};
use raftmap_storage::{DAMAGED, DirGuard};

use super::shared::lock;
use crate::raft::entry::VOTERS_MAX;
use crate::raft::roster::GONE;
use crate::wire::hello::{DiskMark, Hello, PROTOCOL};

/// The file's name.
const FILE_NAME: &str = "PEERS";
const MAGIC: &[u8] = b"RAFTPEER\x01\0\0\0";
const ENTRY: usize = 32;
const LEN_MAX: usize = MAGIC.len() + VOTERS_MAX * ENTRY + blake3::OUT_LEN;
/// How often the same is said again of one member.
const PAUSE: Duration = Duration::from_secs(60);
/// Lines that are remembered for that: of two that take turns as one member there are two.
const SAID_MAX: usize = 2 * VOTERS_MAX;

/// A member's directory at one of its starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Life {
    disk: DiskId,
    boot: u64,
}

type Lives = BTreeMap<NodeId, Life>;

/// The others, as this member remembers them.
pub struct Others<F: Fs> {
    fs: F,
    dir: PathBuf,
    /// Nobody else opens the directory while the file is written.
    guard: DirGuard<F>,
    lives: Mutex<Lives>,
    /// Held while the file is written, so that the newest state is written last.
    file: Mutex<()>,
    /// A write waits for its turn; it will take the newest state.
    waiting: AtomicBool,
    /// Lines logged lately: of whom, what and when.
    said: Mutex<VecDeque<(NodeId, String, Instant)>>,
}

impl<F: Fs> Others<F> {
    /// Reads what is remembered in `dir`. Blocks on the disk.
    pub fn load(fs: F, dir: &Path, guard: DirGuard<F>) -> Self {
        let lives = match read(&fs, &dir.join(FILE_NAME)) {
            Ok(bytes) => decode(&bytes).unwrap_or_else(|| {
                tracing::warn!(dir = %dir.display(), "{FILE_NAME} cannot be read: the other members are met anew");
                Lives::new()
            }),
            // None yet, or a disk that the log will find out about.
            Err(_) => Lives::new(),
        };
        let (lives, file, said) = (Mutex::new(lives), Mutex::default(), Mutex::default());
        Self { fs, dir: dir.into(), guard, lives, file, waiting: AtomicBool::new(false), said }
    }

    /// These founders share a log that is in use. Where nobody is remembered, they were met before anybody was.
    pub fn inherit(&self, founders: impl Iterator<Item = NodeId>) {
        let mut lives = lock(&self.lives);
        if lives.is_empty() {
            lives.extend(founders.map(|founder| (founder, Life { disk: GONE, boot: 0 })));
        }
    }

    /// The directory from which `peer` ran last, if that is known.
    fn before(&self, peer: NodeId) -> Option<Life> {
        lock(&self.lives).get(&peer).copied().filter(|life| life.disk != GONE)
    }

    /// `hello` as it is said to `peer`.
    pub fn greet(&self, hello: &Hello, peer: NodeId) -> Hello {
        hello.clone().knowing(lock(&self.lives).get(&peer).map(|life| life.disk))
    }

    /// Whether both may be of one history; the refusal is for both sides.
    ///
    /// # Errors
    /// Each knows the other by another directory.
    pub fn check(&self, ours: &Hello, theirs: &Hello) -> Result<(), String> {
        let Some(words) = two_histories(self.before(theirs.node), ours, theirs) else { return Ok(()) };
        self.say(theirs, &words);
        Err(words)
    }

    /// Whether a founder has begun a second log on another disk, while this one names no disks yet. By protocol 2 a
    /// disk in place of another gets its log in no other way.
    pub fn has_begun_anew(&self, ours: &Hello, theirs: &Hello) -> bool {
        let is_nameless =
            |hello: &Hello| hello.protocol_max > PROTOCOL && hello.has_begun() && hello.origin().is_none();
        let has_moved = self.before(theirs.node).is_some_and(|before| before.disk != theirs.disk);
        is_nameless(ours) && is_nameless(theirs) && theirs.knows().is_none() && has_moved
    }

    /// Notes why this directory is not to be started again. Blocks on the disk.
    pub fn give_up(&self, why: &str) {
        if let Err(error) = raftmap_storage::forgot::note(&self.fs, &self.dir, why) {
            tracing::warn!(dir = %self.dir.display(), %error, "the next start will not know: {why}");
        }
    }

    /// Remembers whom a connection leads to, and says so where that is not who it was. Does not block: the
    /// file is written on another thread.
    ///
    /// An empty disk is not remembered. It must hear, after a restart too, that another one was there before it:
    /// otherwise it would take itself for a founder.
    pub fn met(self: &Arc<Self>, ours: &Hello, theirs: &Hello) {
        if !theirs.has_begun() {
            return;
        }
        let life = Life { disk: theirs.disk, boot: theirs.boot };
        let before = lock(&self.lives).insert(theirs.node, life).filter(|before| before.disk != GONE);
        if before == Some(life) {
            return;
        }
        if let Some(words) = before.and_then(|before| changed(before, ours, theirs)) {
            self.say(theirs, &words);
        }
        if !self.waiting.swap(true, Ordering::Relaxed) {
            let this = self.clone();
            tokio::task::spawn_blocking(move || this.save());
        }
    }

    /// Logs it, unless that was done a moment ago: who is refused comes again, and two processes with one
    /// certificate take turns for as long as both run.
    pub(super) fn say(&self, theirs: &Hello, words: &str) {
        let mut said = lock(&self.said);
        said.retain(|(.., at)| at.elapsed() < PAUSE);
        if said.iter().any(|(node, before, _)| *node == theirs.node && before == words) {
            return;
        }
        tracing::error!(peer = %theirs.node, disk = %theirs.disk, "{words}");
        if said.len() == SAID_MAX {
            said.pop_front();
        }
        said.push_back((theirs.node, words.to_owned(), Instant::now()));
    }

    fn save(&self) {
        let _one_at_a_time = lock(&self.file);
        // Before the lives are read: who is met from here on has a write of its own.
        self.waiting.store(false, Ordering::Relaxed);
        let bytes = encode(&lock(&self.lives));
        if let Err(error) = self.write(&bytes) {
            tracing::warn!(dir = %self.dir.display(), %error, "{FILE_NAME} was not written: the next start meets others anew");
        }
    }

    /// Without a sync of the directory: one that fails says so only once, and the log must hear of it. A power cut may
    /// lose the name; an empty node then listens for members as at its first start.
    fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let temp = self.fs.temp(&self.dir)?;
        write_all_at(&temp, bytes, 0)?;
        temp.sync_data()?;
        self.guard.check()?;
        self.fs.persist(temp, &self.dir.join(FILE_NAME))?;
        Ok(())
    }
}

/// Whether a member with a log was ever connected to the node in this directory, also before its files were set aside.
pub(super) fn were_met(fs: &impl Fs, dir: &Path) -> io::Result<bool> {
    let is_in = |dir: &Path| match fs.open(&dir.join(FILE_NAME), false) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        opened => opened.map(|_| true),
    };
    Ok(is_in(dir)? || is_in(&dir.join(DAMAGED))?)
}

/// Why the two are no members of one cluster, if that shows.
fn two_histories(before: Option<Life>, ours: &Hello, theirs: &Hello) -> Option<String> {
    let (before, knows) = (before?.disk, theirs.knows().filter(|disk| *disk != DiskMark::of(GONE))?);
    let (here, there) = (DiskMark::of(ours.disk), DiskMark::of(theirs.disk));
    (before != theirs.disk && knows != here).then(|| {
        format!(
            "node {} on disk {here} is known to node {} by disk {knows}, which is on disk {there} and known there by {}: two \
             histories; one of the two was started with another cluster's directory: give it its own, this one is unchanged",
            ours.node,
            theirs.node,
            DiskMark::of(before)
        )
    })
}

/// What it means that a member is not who it was, where that puts data at risk.
fn changed(before: Life, ours: &Hello, theirs: &Hello) -> Option<String> {
    let known = DiskMark::of(before.disk);
    // By its roster each side knows which disk of a member counts.
    if before.disk != theirs.disk && ours.origin().is_some() {
        return None;
    }
    if before.disk == theirs.disk {
        return (theirs.boot < before.boot).then(|| {
            format!(
                "this member runs from an older copy of its directory: it has been started {} times there, and {} times before; \
                 what it acknowledged since is not in it",
                theirs.boot, before.boot
            )
        });
    }
    Some(if theirs.knows() == Some(DiskMark::of(ours.disk)) {
        format!(
            "this member went back from disk {known} to an earlier directory: what it acknowledged since is not in it"
        )
    } else {
        format!(
            "this member began anew with an empty directory, and was on disk {known} before: what it acknowledged is not in it, \
             and until it has caught up, one more loss may cost acknowledged writes; was its volume not mounted?"
        )
    })
}

fn encode(lives: &Lives) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    for (node, Life { disk, boot }) in lives {
        bytes.extend(node.0.to_le_bytes().into_iter().chain(disk.0).chain(boot.to_le_bytes()));
    }
    let hash = blake3::hash(&bytes);
    bytes.extend(hash.as_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Option<Lives> {
    let (content, hash) = bytes.split_last_chunk::<{ blake3::OUT_LEN }>()?;
    let (entries, rest) = content.strip_prefix(MAGIC)?.as_chunks::<ENTRY>();
    if blake3::hash(content) != *hash || !rest.is_empty() {
        return None;
    }
    entries.iter().map(life).collect()
}

fn life(entry: &[u8; ENTRY]) -> Option<(NodeId, Life)> {
    let (node, rest) = entry.split_first_chunk::<8>()?;
    let (disk, boot) = rest.split_first_chunk::<16>()?;
    let boot = u64::from_le_bytes(boot.try_into().ok()?);
    Some((NodeId(u64::from_le_bytes(*node)), Life { disk: DiskId(*disk), boot }))
}

fn read<F: Fs>(fs: &F, path: &Path) -> io::Result<Vec<u8>> {
    let file = fs.open(path, false)?;
    // One that is longer is none of ours, and what is cut off does not check out.
    let len = usize::try_from(file.len()?).map_or(LEN_MAX, |len| len.min(LEN_MAX));
    let mut bytes = vec![0; len];
    read_exact_at(&file, &mut bytes, 0)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use raftmap_storage::Wal;
    use raftmap_storage::model::{ModelFs, Op};
    use raftmap_storage::types::ClusterId;

    use super::*;
    use crate::raft::roster::Roster;

    const fn disk(first: u8) -> DiskId {
        DiskId([first; 16])
    }

    fn hello(node: u64, on: u8, boot: u64) -> Hello {
        Hello {
            protocol_min: 1,
            protocol_max: 1,
            features: 0,
            cluster: ClusterId([1; 16]),
            node: NodeId(node),
            disk: disk(on),
            boot,
            group: 0,
            bootstrap: [3; 32],
            terms: String::new(),
        }
    }

    #[test]
    fn the_file_has_these_bytes_and_no_flipped_bit_passes() {
        let lives = Lives::from([
            (NodeId(1), Life { disk: disk(0xD1), boot: 7 }),
            (NodeId(3), Life { disk: disk(0xD3), boot: 1 }),
        ]);
        let bytes = encode(&lives);
        let hex: String = bytes.iter().take(76).map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "524146545045455201000000\
             0100000000000000d1d1d1d1d1d1d1d1d1d1d1d1d1d1d1d10700000000000000\
             0300000000000000d3d3d3d3d3d3d3d3d3d3d3d3d3d3d3d30100000000000000"
        );
        assert_eq!(decode(&bytes), Some(lives));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bad), None, "bit {bit}");
        }
        assert!((0..bytes.len()).all(|cut| decode(&bytes[..cut]).is_none()));
    }

    /// Node 1 on disk 1 meets node 3.
    #[track_caller]
    fn meet(before: Option<(u8, u64)>, theirs: &Hello, refused: bool, words: Option<&str>) {
        let before = before.map(|(on, boot)| Life { disk: disk(on), boot });
        let ours = hello(1, 1, 9);
        assert_eq!(two_histories(before, &ours, theirs).is_some(), refused, "{before:?} {theirs:?}");
        let said = before.and_then(|before| changed(before, &ours, theirs));
        match words {
            Some(words) => assert!(said.as_ref().is_some_and(|said| said.contains(words)), "{said:?}"),
            None if refused => {}
            None => assert_eq!(said, None),
        }
    }

    #[test]
    fn directories_that_came_back_are_told_from_those_that_were_replaced() {
        let knowing = |on, boot, knows: Option<u8>| hello(3, on, boot).knowing(knows.map(disk));
        meet(None, &knowing(3, 1, None), false, None);
        meet(None, &knowing(3, 5, Some(8)), false, None);
        meet(Some((3, 4)), &knowing(3, 5, Some(1)), false, None);
        // This side was replaced, and knows it; the other one will say so.
        meet(Some((3, 4)), &knowing(3, 5, Some(8)), false, None);
        meet(Some((3, 4)), &knowing(3, 2, Some(1)), false, Some("started 2 times there, and 4 times before"));
        meet(Some((3, 4)), &knowing(4, 1, None), false, Some("began anew with an empty directory"));
        meet(Some((4, 1)), &knowing(3, 5, Some(1)), false, Some("went back from disk 04040404"));
        meet(Some((3, 4)), &knowing(7, 5, Some(8)), true, None);
    }

    #[tokio::test]
    async fn an_empty_disk_hears_at_each_start_that_another_was_there_before_it() {
        let fs = ModelFs::new(1);
        let wal = open(&fs);
        let (others, ours) = (load(&fs, &wal), hello(1, 1, 9));
        others.met(&ours, &hello(3, 3, 4));
        let none = Roster::first(&[].into());
        for boot in 1..3 {
            let empty = Hello { protocol_max: 2, ..hello(3, 4, boot) }.of_log(&none, &none);
            others.met(&ours, &empty);
            assert_eq!(others.greet(&ours, NodeId(3)).knows(), Some(DiskMark::of(disk(3))));
        }
        assert!(said(&others).is_empty());
    }

    #[tokio::test]
    async fn a_founder_with_a_log_on_another_disk_has_begun_anew() {
        let (fs, first) = (ModelFs::new(1), Roster::first(&[NodeId(1), NodeId(3)].into()));
        let wal = open(&fs);
        let begun = |node, on| Hello { protocol_max: 2, ..hello(node, on, 1) }.of_log(&first, &first);
        let (others, ours) = (load(&fs, &wal), begun(1, 1));
        assert!(!others.has_begun_anew(&ours, &begun(3, 3)), "it comes late");
        others.met(&ours, &begun(3, 3));
        assert!(others.has_begun_anew(&ours, &begun(3, 4)));
        assert!(!others.has_begun_anew(&ours, &hello(3, 4, 1)), "0.1.0 begins without asking");
    }

    #[test]
    fn a_roster_says_which_disk_counts() {
        let before = Life { disk: disk(3), boot: 4 };
        let roster = Roster { level: 2, origin: [7; 32], ..Roster::first(&[NodeId(1), NodeId(3)].into()) };
        let ours = hello(1, 1, 9).of_log(&roster, &roster);
        assert_eq!(changed(before, &ours, &hello(3, 4, 1)), None, "it was replaced");
        assert!(changed(before, &ours, &hello(3, 3, 3)).is_some(), "an older copy is one all the same");
    }

    #[test]
    fn the_refusal_names_all_four_disks_and_fits_a_closing_packet() {
        let (ours, theirs) = (hello(64, 1, 9), hello(63, 7, 5).knowing(Some(disk(8))));
        let words = two_histories(Some(Life { disk: disk(3), boot: 1 }), &ours, &theirs).unwrap();
        for disk in ["01010101", "03030303", "07070707", "08080808"] {
            assert!(words.contains(disk), "{disk}: {words}");
        }
        assert!(words.len() <= 300, "{} bytes", words.len());
    }

    const DIR: &str = "/ours";

    fn open(fs: &ModelFs) -> Wal<ModelFs> {
        let identity = raftmap_storage::Identity { cluster: ClusterId([1; 16]), node: NodeId(1) };
        let options = raftmap_storage::Options::new(Some(1_000), 512);
        raftmap_storage::open(fs.clone(), Path::new(DIR), identity, options).unwrap().0
    }

    fn load(fs: &ModelFs, wal: &Wal<ModelFs>) -> Arc<Others<ModelFs>> {
        Arc::new(Others::load(fs.clone(), Path::new(DIR), wal.guard()))
    }

    /// Waits until the file holds whom this member has met.
    async fn saved(others: &Others<ModelFs>) {
        let path = Path::new(DIR).join(FILE_NAME);
        let is_saved = || others.fs.peek(&path) == Some(encode(&lock(&others.lives)));
        let patience = Instant::now();
        while !is_saved() {
            assert!(patience.elapsed() < Duration::from_secs(10), "it was not saved");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    fn said(others: &Others<ModelFs>) -> Vec<String> {
        lock(&others.said).iter().map(|(_, words, _)| words.clone()).collect()
    }

    #[tokio::test]
    async fn what_was_met_is_remembered_by_the_next_life() {
        let fs = ModelFs::new(1);
        let wal = open(&fs);
        let others = load(&fs, &wal);
        let ours = hello(1, 1, 9);
        assert_eq!(others.greet(&ours, NodeId(3)), ours);
        others.met(&ours, &hello(3, 3, 5));
        saved(&others).await;
        let again = load(&fs.kill(), &wal);
        assert_eq!(again.greet(&ours, NodeId(3)).knows(), Some(DiskMark::of(disk(3))));
        assert!(again.check(&ours, &hello(3, 7, 5).knowing(Some(disk(8)))).is_err());
        assert!(again.check(&ours, &hello(3, 7, 5)).is_ok());
    }

    #[tokio::test]
    async fn founders_of_an_inherited_log_were_met_before() {
        let fs = ModelFs::new(1);
        let wal = open(&fs);
        let (others, ours) = (load(&fs, &wal), hello(1, 1, 9));
        others.inherit([NodeId(2), NodeId(3)].into_iter());
        let upgraded = hello(2, 2, 4).knowing(Some(GONE));
        assert_eq!(others.check(&ours, &upgraded), Ok(()));
        others.met(&ours, &upgraded);
        assert!(said(&others).is_empty());
        saved(&others).await;
        let again = load(&fs.kill(), &wal);
        again.inherit([NodeId(2), NodeId(3)].into_iter());
        let knows = |peer| again.greet(&ours, NodeId(peer)).knows();
        assert_eq!([knows(2), knows(3)], [disk(2), GONE].map(|disk| Some(DiskMark::of(disk))));
    }

    #[tokio::test]
    async fn an_emptied_member_is_reported_and_saved_however_soon_it_is_back() {
        let fs = ModelFs::new(1);
        let wal = open(&fs);
        let (others, ours) = (load(&fs, &wal), hello(1, 1, 9));
        others.met(&ours, &hello(3, 3, 4));
        others.met(&ours, &hello(3, 3, 5));
        assert!(said(&others).is_empty(), "a restart is none");
        others.met(&ours, &hello(3, 4, 1));
        assert!(matches!(said(&others).as_slice(), [words] if words.contains("began anew")));
        others.met(&ours, &hello(3, 4, 2));
        saved(&others).await;
        assert_eq!(lock(&load(&fs, &wal).lives)[&NodeId(3)], Life { disk: disk(4), boot: 2 });
    }

    #[tokio::test]
    async fn two_that_take_turns_are_told_once_and_one_write_waits() {
        let fs = ModelFs::new(1);
        let wal = open(&fs);
        let (others, ours) = (load(&fs, &wal), hello(1, 1, 9));
        let before = fs.count(Op::Persist);
        {
            let _slow = lock(&others.file);
            for _ in 0..100 {
                others.met(&ours, &hello(3, 7, 5));
                others.met(&ours, &hello(3, 3, 5));
            }
        }
        saved(&others).await;
        assert_eq!((said(&others).len(), fs.count(Op::Persist) - before), (2, 1));
    }

    /// It would be told of a failure that the log has to hear of.
    #[test]
    fn the_directory_is_not_synced_for_it() {
        let fs = ModelFs::new(1);
        let wal = open(&fs);
        let before = fs.count(Op::SyncDir);
        load(&fs, &wal).save();
        assert!(fs.peek(&Path::new(DIR).join(FILE_NAME)).is_some());
        assert_eq!(fs.count(Op::SyncDir), before);
    }

    #[test]
    fn nothing_is_written_into_a_directory_that_was_put_in_place_of_ours() {
        let fs = ModelFs::new(1);
        let wal = open(&fs);
        let theirs = ModelFs::new(2);
        drop(open(&theirs));
        theirs.files().iter().for_each(|path| fs.put(path, theirs.peek(path).unwrap()));
        load(&fs, &wal).save();
        assert_eq!(fs.peek(&Path::new(DIR).join(FILE_NAME)), None);
    }
}
