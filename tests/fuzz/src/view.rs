//! Views with arbitrary words. No read of one panics or hangs.

use std::os::fd::AsFd;

use raftmap_storage::table::Direction;
use raftmap_storage::view::{Base, Published, View, ViewWriter};

use crate::input::Input;

/// The words before the first node of a view without keys: its header and its slots.
const FIRST_NODE: u32 = 32 + 2 * 4_096;

/// Input: writes, and then words to overwrite, each with its new content.
pub(crate) fn view(data: &[u8]) {
    let mut input = Input::new(data);
    let (mut writer, _lifeline) =
        match ViewWriter::create(160 << 10, 0, &Base::default(), [1, 0x9e37_79b9_7f4a_7c15]) {
            Ok(created) => created,
            Err(error) if error.kind() == std::io::ErrorKind::Unsupported => return,
            Err(error) => panic!("{error}"),
        };

    let mut keys = Vec::new();
    for index in 1..=u64::from(input.byte() % 32) {
        let shape = input.byte();
        let key = input.take(usize::from(shape & 3));
        writer.write(key, (shape & 4 == 0).then_some(key), index).unwrap();
        writer.publish(Published { index, ..Published::default() }).unwrap();
        keys.push(key);
    }

    // Most words that matter are pointers to the header, or to the first records.
    let word = |input: &mut Input<'_>| match (input.byte(), u32::from(input.byte())) {
        (0..64, number) => number % 32,
        (64..224, number) => FIRST_NODE + number,
        (224..240, number) => u32::MAX - number,
        (_, number) => number << 12,
    };
    for _ in 0..input.byte() % 16 {
        writer.overwrite_word(word(&mut input), word(&mut input));
    }

    let Ok(view) = View::open(writer.file().as_fd()) else { return };
    let _may_be_malformed = view.base();
    let index = view.stamp().and_then(|stamp| view.published(stamp)).map_or(u64::MAX, |state| state.index);
    for key in keys.into_iter().take(4) {
        let _may_be_malformed = view.get(key, index);
        for (range, direction) in
            [((key, None), Direction::Ascending), ((&[][..], Some(key)), Direction::Descending)]
        {
            let Ok(mut cursor) = view.cursor(range, direction, index, u32::MAX) else { continue };
            while cursor.current().is_some() && cursor.step().is_ok() {}
        }
    }
}
