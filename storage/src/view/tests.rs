use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use raftmap_process::shared_memory::Lifeline;

use super::*;
use crate::random::SplitMix64;
use crate::table::{Direction, TableError};

type Pairs = Vec<(Vec<u8>, Vec<u8>, u64)>;

fn create(capacity: u64) -> (ViewWriter, Lifeline, View) {
    let (writer, lifeline) =
        ViewWriter::create(capacity, 0, &Base::default(), [1, 0x9e37_79b9_7f4a_7c15]).unwrap();
    let view = View::open(writer.file().as_fd()).unwrap();
    (writer, lifeline, view)
}

fn publish(writer: &mut ViewWriter, index: u64) {
    writer.publish(Published { index, ..Published::default() }).unwrap();
}

fn newest_index(view: &View) -> Option<u64> {
    Some(view.published(view.stamp()?)?.index)
}

fn scan(view: &View, start: &[u8], end: Option<&[u8]>, direction: Direction, index: u64) -> Pairs {
    let mut cursor = view.cursor((start, end), direction, index, u32::MAX).unwrap();
    let mut pairs = Vec::new();
    while let Some((key, value, version)) = cursor.current()
        && key >= start
        && end.is_none_or(|end| key < end)
    {
        pairs.push((key.into(), value.into(), version));
        cursor.step().unwrap();
    }
    if direction == Direction::Descending {
        pairs.reverse();
    }
    pairs
}

#[test]
fn every_state_of_a_view_is_that_of_a_btree_map_after_random_writes() {
    for seed in 0..12 {
        let mut random = SplitMix64(seed);
        let mut key = {
            let mut random = SplitMix64(!seed);
            move || {
                Vec::from_iter(
                    (0..random.below(4 + 8 * (seed % 2))).map(|_| [0, 1, 7, 255][random.below(4) as usize]),
                )
            }
        };
        let (mut writer, _lifeline, view) = create(1 << 20);

        // The indexes cross from one word into two.
        let first = u64::from(u32::MAX) - 50;
        let mut states = vec![BTreeMap::new()];
        for index in first + 1..first + 120 {
            let mut state = states.last().unwrap().clone();
            for _ in 0..random.below(5) {
                let (key, value) = (key(), vec![index as u8; random.below(40) as usize]);
                let is_removal = random.below(3) == 0;
                writer.write(&key, (!is_removal).then_some(&value), index).unwrap();
                _ = if is_removal { state.remove(&key) } else { state.insert(key, (value, index)) };
            }
            publish(&mut writer, index);
            states.push(state);
        }

        for (index, state) in (first..).zip(&states) {
            let (start, end) = (key(), key());
            let end = (random.below(2) == 0).then_some(end);
            let found =
                view.get(&start, index).unwrap().and_then(|it| Some((it.value?.to_vec(), it.version)));
            assert_eq!(found.as_ref(), state.get(&start), "seed {seed}");

            let in_range =
                state.range(start.clone()..).filter(|(key, _)| end.as_ref().is_none_or(|end| *key < end));
            let wanted =
                Pairs::from_iter(in_range.map(|(key, (value, at))| (key.clone(), value.clone(), *at)));
            for direction in [Direction::Ascending, Direction::Descending] {
                assert_eq!(scan(&view, &start, end.as_deref(), direction, index), wanted, "seed {seed}");
            }
        }
    }
}

#[test]
fn a_reader_beside_the_writer_finds_each_state_whole() {
    let (mut writer, _lifeline, view) = create(8 << 20);
    let key = |index: u64| index.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    let has_ended = AtomicBool::new(false);
    publish(&mut writer, 0);

    // Each entry adds a key, and removes the one from 20 entries before.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for direction in [Direction::Ascending, Direction::Descending].into_iter().cycle() {
                let is_last = has_ended.load(Ordering::Acquire);
                let index = newest_index(&view).unwrap();
                let mut wanted =
                    Vec::from_iter((index.saturating_sub(20) + 1..=index).map(|at| key(at).to_vec()));
                wanted.sort();
                assert_eq!(
                    Vec::from_iter(scan(&view, b"", None, direction, index).into_iter().map(|it| it.0)),
                    wanted
                );
                if is_last {
                    break;
                }
            }
        });
        for index in 1..3_000 {
            writer.write(&key(index), Some(b"value"), index).unwrap();
            if index > 20 {
                writer.write(&key(index - 20), None, index).unwrap();
            }
            publish(&mut writer, index);
        }
        has_ended.store(true, Ordering::Release);
    });
}

#[test]
fn a_view_has_no_newest_state_once_it_is_withdrawn_or_its_writer_is_gone_and_keeps_the_old_ones() {
    let (mut writer, _lifeline, view) = create(1 << 20);
    assert_eq!(newest_index(&view), None);
    publish(&mut writer, 1);
    assert_eq!(newest_index(&view), Some(1));
    writer.withdraw();
    assert_eq!(newest_index(&view), None);
    publish(&mut writer, 2);
    drop(writer);
    assert_eq!(newest_index(&view), None);

    // The end of a thread is what the kernel sees of a kill.
    let die = || {
        let (mut writer, lifeline, view) = create(1 << 20);
        writer.write(b"key", Some(b"value"), 1).unwrap();
        publish(&mut writer, 1);
        assert!(!view.has_ended());
        #[expect(clippy::mem_forget, reason = "a killed process drops nothing")]
        std::mem::forget(lifeline);
        (writer, view)
    };
    let (_writer, view) = std::thread::spawn(die).join().unwrap();
    assert!(view.has_ended() && view.stamp().is_none());
    assert_eq!(view.get(b"key", 1).unwrap().unwrap().value, Some(&b"value"[..]));
}

#[test]
fn a_reader_can_neither_write_nor_resize_a_view_and_takes_no_other_file_for_one() {
    let (writer, _lifeline, _) = create(1 << 20);
    let file = writer.file();
    assert!(file.write_at(b"x", 0).is_err() && file.set_len(0).is_err() && file.set_len(1 << 40).is_err());
    let hole = rustix::fs::FallocateFlags::PUNCH_HOLE | rustix::fs::FallocateFlags::KEEP_SIZE;
    assert!(rustix::fs::fallocate(file.as_fd(), hole, 0, 4_096).is_err());

    let unsealed =
        std::fs::File::from(rustix::fs::memfd_create("", rustix::fs::MemfdFlags::ALLOW_SEALING).unwrap());
    let mut copy = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut copy, 0).unwrap();
    unsealed.write_all_at(&copy, 0).unwrap();
    assert!(View::open(unsealed.as_fd()).is_err());
}

#[test]
fn a_view_takes_no_more_than_its_capacity_and_its_slots() {
    use std::os::unix::fs::MetadataExt;
    for (capacity, value, keys) in [(512 << 10, &[0; 1_000][..], 300..512), (4 << 20, &[][..], 3_072..3_073)]
    {
        let (mut writer, _lifeline, _) = create(capacity);
        let full = (0_u32..)
            .find_map(|key| Some((key, writer.write(&key.to_be_bytes(), Some(value), 1).err()?)))
            .unwrap();
        assert!(keys.contains(&full.0) && full.1.kind() == ErrorKind::StorageFull, "{full:?}");
        assert!(writer.file().metadata().unwrap().blocks() * 512 <= capacity + (128 << 10));
    }
}

#[test]
fn a_cursor_gives_up_after_its_limit_of_removed_keys_within_its_range() {
    let (mut writer, _lifeline, view) = create(1 << 20);
    (0..10).for_each(|key| writer.write(&[key], None, 1).unwrap());
    let cursor = |end: &'static [u8], limit| view.cursor((&[], Some(end)), Direction::Ascending, 1, limit);
    assert!(matches!(cursor(&[10], 9), Err(TableError::NotInView)));
    assert!(cursor(&[10], 10).is_ok() && cursor(&[3], 3).is_ok());
}

#[test]
fn a_view_has_its_golden_bytes() {
    let base = Base { disk: DiskId([7; 16]), tables: vec![TableName { after: 0, through: 9 }] };
    let (mut writer, _lifeline) =
        ViewWriter::create(256 << 10, 0, &base, [1, 0x9e37_79b9_7f4a_7c15]).unwrap();
    writer.set_ledger_line(5);
    writer.write(b"a key of 17 bytes", Some(b"red"), 10).unwrap();
    writer.write(b"a key of 17 bytes", None, 11).unwrap();
    writer.publish(Published { index: 11, deadline_ms: 12, pairs: 13, internal_pairs: 14 }).unwrap();
    assert_eq!(View::open(writer.file().as_fd()).unwrap().base(), Some(base));

    let memory = writer.memory.memory();
    let words =
        (0..memory.word_count()).filter_map(|at| Some((at, memory.word(at).filter(|word| *word != 0)?)));
    assert_eq!(
        format!("{:?}", Vec::from_iter(words)),
        "[(0, 8241), (1, 4096), (2, 1), (4, 2135587861), (5, 2654435769), (6, 32), (7, 5), (20, 8224), (21, 8224), (22, 8224), (436, 1177490064), (437, 8224), (8224, 8236), (8225, 32), (8226, 17), (8227, 16), (8232, 3), (8234, 10), (8236, 8231), (8237, 4294967295), (8239, 11), (8241, 11), (8243, 12), (8245, 13), (8247, 14)]"
    );
}
