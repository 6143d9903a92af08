//! The rows of ranges that are read page by page.

use super::*;

pub(super) fn rows() -> Vec<Vec<Row>> {
    vec![
        both!("Clerk::pairs Pairs::next", |it| {
            assert_eq!(keys_of(read_across!(it, it.fixed.pairs(Keys::all())).unwrap()), fixed_keys());
        }),
        both!("Clerk::range Pairs::keys_only", |it| {
            assert_eq!(
                keys_of(read_across!(it, it.fixed.range(Keys::all()).keys_only()).unwrap()),
                fixed_keys()
            );
        }),
        both!("Clerk::range_back", |it| {
            let pairs = read_across!(it, it.fixed.range_back(Keys::all())).unwrap();
            assert_eq!(keys_of(reversed(pairs)), fixed_keys());
        }),
        with_async!("Pairs::limit Pairs::into_vec", |it| {
            let pairs = it.across(|| it.fixed.range_back(Keys::all()).limit(20).into_vec()).unwrap();
            assert_eq!(keys_of(reversed(pairs)), fixed_keys()[70..]);
        }),
        both!("Pairs::visit", |it| {
            let mut keys = Vec::new();
            let note = |pair: raftmap::results::PairRef<'_>| keys.push(pair.key.escape_ascii().to_string());
            it.across(|| it.fixed.range_back(Keys::all()).visit(note)).unwrap();
            assert_eq!(reversed(keys), fixed_keys());
        }),
        both!("Pairs::try_visit", |it| {
            let mut skipped = 0;
            let find = |pair: raftmap::results::PairRef<'_>| match pair.key {
                b"85" => ControlFlow::Break(()),
                _ => {
                    skipped += 1;
                    ControlFlow::Continue(())
                }
            };
            assert_eq!(it.across(|| it.fixed.range(Keys::all()).try_visit(find)).unwrap(), Some(()));
            assert_eq!(skipped, 85);
        }),
    ]
}
