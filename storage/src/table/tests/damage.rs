//! Tables with valid checksums and impossible content.

use bytes::Bytes;

use super::*;
use crate::table::TablePart::Pairs;
use crate::table::block::{BLOCK_LENGTH_MAX, BlockBuilder, BlockHandle, put_varint};
use crate::table::footer::{PartFooter, TABLE_MAGIC, TableFooter};

const FORGED: TableName = range(3, 9);

/// The one-byte keys and the versions of a data block.
type Block<'a> = &'a [(u8, u64)];

fn append_block(builder: &mut BlockBuilder, file: &mut Vec<u8>) -> BlockHandle {
    let start = file.len();
    builder.finish(0, &[], file);
    handle_of(&file[start..], start)
}

/// A file with these data blocks, and a root that lists them in `order`.
fn forge(blocks: &[Block<'_>], order: &[usize], change_footer: impl FnOnce(&mut TableFooter)) -> Vec<u8> {
    let (mut file, mut builder, mut handles) = (TABLE_MAGIC.to_vec(), BlockBuilder::default(), Vec::new());
    for block in blocks {
        for &(key, version) in *block {
            let payload = builder.begin_entry(&[key]);
            put_varint(payload, version);
            payload.push(0);
        }
        handles.push(append_block(&mut builder, &mut file));
    }
    order.iter().for_each(|&at| handles[at].put(builder.begin_entry(&[blocks[at][0].0])));
    let keys: Vec<_> = order.iter().flat_map(|&at| blocks[at]).map(|(key, _)| *key).collect();
    let pairs = PartFooter {
        records: keys.len() as u64,
        bytes: keys.len() as u64,
        levels: 1,
        root: append_block(&mut builder, &mut file),
        first_key: Bytes::copy_from_slice(&keys[..1]),
        last_key: Bytes::copy_from_slice(&keys[keys.len() - 1..]),
    };
    let mut footer = TableFooter::new(TableFormat::First, DiskId([7; 16]), FORGED, 0);
    footer.parts[0] = Some(pairs);
    change_footer(&mut footer);
    footer.put(&mut file);
    file
}

fn pairs_of(footer: &mut TableFooter) -> &mut PartFooter {
    footer.parts[0].as_mut().unwrap()
}

fn open_forged(file: Vec<u8>) -> Result<Table, SnapshotError> {
    let dir = directory(64);
    dir.fs.put(&dir.path_of(FORGED), file);
    dir.open(FORGED)
}

#[test]
fn a_handle_that_is_too_long_or_ends_past_the_last_offset_is_malformed() {
    let longest = BLOCK_LENGTH_MAX as u32;
    for (offset, length, is_possible) in [(8, longest, true), (8, longest + 1, false), (u64::MAX, 1, false)] {
        let (handle, mut bytes) = (BlockHandle { offset, length, crc: 5, unpacked_length: 0 }, Vec::new());
        handle.put(&mut bytes);
        assert_eq!(BlockHandle::take(&mut &bytes[..]), is_possible.then_some(handle));
    }
}

#[test]
fn a_footer_with_impossible_numbers_is_damage() {
    let changes: [fn(&mut TableFooter); 5] = [
        |footer| footer.horizon = FORGED.through + 1,
        |footer| pairs_of(footer).records = 1_000,
        |footer| pairs_of(footer).bytes = 1_000,
        |footer| pairs_of(footer).levels = 0,
        |footer| pairs_of(footer).root.length -= 1,
    ];
    for change in changes {
        assert_damaged(open_forged(forge(&[&[(1, 4)]], &[0], change)), "the footer is malformed");
    }
}

#[test]
fn a_footer_with_a_surplus_byte_is_damage() {
    let mut file = forge(&[&[(1, 4)]], &[0], |_| {});
    let trailer = file.split_off(file.len() - 12);
    let length = u32::from_le_bytes(*trailer.first_chunk().unwrap()) + 1;
    file.push(0);
    let footer = file.len() - length as usize;
    file.extend(length.to_le_bytes());
    file.extend(&trailer[4..8]);
    file.extend(crc32fast::hash(&file[footer..]).to_le_bytes());
    assert_damaged(open_forged(file), "the footer is malformed");
}

#[test]
fn a_record_out_of_order_or_outside_the_range_of_indexes_fails_verification() {
    let verify = |block: Block<'_>| open_forged(forge(&[block], &[0], |_| {})).unwrap().verify();
    verify(&[(1, 4), (2, 9)]).unwrap();
    for block in [[(2, 4), (1, 4)], [(1, 4), (1, 4)], [(1, 4), (2, 3)], [(1, 4), (2, 10)]] {
        assert_damaged(verify(&block), "a record is out of order, or of another range");
    }
}

#[test]
fn a_footer_that_describes_other_records_fails_verification() {
    let changes: [fn(&mut TableFooter); 3] = [
        |footer| pairs_of(footer).records += 1,
        |footer| pairs_of(footer).bytes += 1,
        |footer| pairs_of(footer).last_key = Bytes::from_static(&[3]),
    ];
    for change in changes {
        let table = open_forged(forge(&[&[(1, 4), (2, 4)]], &[0], change)).unwrap();
        assert_damaged(table.verify(), "the footer describes other records");
    }
}

#[test]
fn an_index_that_repeats_a_block_or_leads_backwards_stops_a_cursor() {
    for order in [[0, 0], [1, 0]] {
        let table = open_forged(forge(&[&[(1, 4)], &[(2, 4)]], &order, |_| {})).unwrap();
        for direction in [Direction::Ascending, Direction::Descending] {
            let mut cursor = TableCursor::new(table.clone(), Pairs, direction, DiskWaitPolicy::Blocking);
            assert_damaged(cursor.step().map_err(Into::into), "the blocks are out of order");
        }
    }
}

#[test]
fn a_footer_with_impossible_savings_or_a_hint_about_its_own_table_is_damage() {
    let open = |saved_bytes, hinted: TableName| {
        // The hinted table, the key space, the index, and the first and last key with their lengths.
        let hint = [hinted.after as u8, hinted.through as u8, 0, 5, 1, b'a', 1, b'z'];
        open_forged(forge(&[&[(1, 4)]], &[0], |footer| {
            footer.format = TableFormat::Second;
            footer.saved_bytes = saved_bytes;
            footer.hints.push(removed::StoredHint::take(&mut &hint[..]).unwrap());
        }))
    };
    open(100, range(0, 3)).unwrap();
    assert_damaged(open(1 << 40, range(0, 3)), "the footer is malformed");
    assert_damaged(open(100, FORGED), "the footer is malformed");
}

#[test]
fn a_footer_with_another_first_key_than_its_block_stops_a_cursor() {
    let file = forge(&[&[(2, 4)]], &[0], |footer| pairs_of(footer).first_key = Bytes::from_static(&[1]));
    assert_damaged(open_forged(file).unwrap().verify(), "the footer names another key");
}

#[test]
fn a_lookup_in_an_index_without_a_filter_reports_damage_instead_of_an_absent_key() {
    let table = open_forged(forge(&[&[(1, 4)]], &[0], |_| {})).unwrap();
    let found = table.get(Pairs, &[1], DiskWaitPolicy::Blocking);
    assert_damaged(found.map_err(Into::into), "a block is malformed");
}

fn handle_of(bytes: &[u8], offset: usize) -> BlockHandle {
    let length = bytes.len() as u32;
    BlockHandle { offset: offset as u64, length, crc: crc32fast::hash(bytes), unpacked_length: 0 }
}

/// Looks up the key 1 in a table whose only data block is `data`, under a valid checksum.
fn find_in_forged_block(data: &[u8]) -> Result<(Table, FoundRecord), SnapshotError> {
    let mut builder = BlockBuilder::default();
    let mut index = Vec::new();
    handle_of(data, TABLE_MAGIC.len()).put(builder.begin_entry(&[]));
    builder.finish(2, &[block::bloom_hash(&[1])], &mut index);

    let root = handle_of(&index, TABLE_MAGIC.len() + data.len());
    let last_key = Bytes::from_static(&[1]);
    let mut footer = TableFooter::new(TableFormat::Second, DiskId([7; 16]), FORGED, 0);
    footer.parts[0] = Some(PartFooter { records: 1, levels: 1, root, last_key, ..PartFooter::default() });
    let mut file = [&TABLE_MAGIC, data, &index].concat();
    footer.put(&mut file);

    let table = open_forged(file).unwrap();
    let found = table.get(Pairs, &[1], DiskWaitPolicy::Blocking)?.unwrap();
    Ok((table, found))
}

#[test]
fn a_block_without_entries_or_with_a_key_longer_than_its_entry_is_damage() {
    // One entry, its offset, the offset of its end, and the count.
    let block = |key_length, count| [[key_length, 1, 4, 0], [0; 4], [4, 0, 0, 0], [count, 0, 0, 0]].concat();
    assert_eq!(find_in_forged_block(&block(1, 1)).unwrap().1.version, 4);
    assert_damaged(find_in_forged_block(&block(1, 0)), "a block is malformed");
    assert_damaged(find_in_forged_block(&block(100, 1)), "a block is malformed");
}

#[test]
fn a_value_that_does_not_unpack_is_damage_and_an_impossible_length_fails_before_the_read() {
    // The file's magic serves as the stored value.
    let find = |unpacked_length| {
        let mut builder = BlockBuilder::default();
        let mut data = Vec::new();
        let payload = builder.begin_entry(&[1]);
        payload.extend([4, block::OUT_OF_LINE_VALUE_TAG]);
        BlockHandle { unpacked_length, ..handle_of(&TABLE_MAGIC, 0) }.put(payload);
        builder.finish(0, &[], &mut data);
        find_in_forged_block(&data)
    };
    let (table, found) = find(100).unwrap();
    assert_damaged(table.value(&found, DiskWaitPolicy::Blocking).map_err(Into::into), "a block is malformed");
    assert_damaged(find(1 << 20), "a block is malformed");
}
