//! Scans: range bounds, key order, and page limits.

use super::*;

fn map_with_seven_keys() -> StateMachine {
    let mut log = Log::new(SMALL_LIMITS);
    for key in ["b", "a", "ab", "abc", "ac", "b\u{0}", "c"] {
        log.write_in_new_session(put(key, key));
    }
    log.map
}

fn keys_of(page: &Page) -> Vec<&str> {
    page.pairs.iter().map(|pair| std::str::from_utf8(&pair.key).unwrap()).collect()
}

fn prefix(prefix: &str) -> Keys {
    Keys::Prefix(bytes(prefix))
}

fn range(start: &str, end: Option<&str>) -> Keys {
    Keys::Range { start: bytes(start), end: end.map(bytes) }
}

#[test]
fn a_scan_returns_the_keys_of_its_range_in_order() {
    let map = map_with_seven_keys();
    let check = |keys: Keys, after: Option<&str>, limit: u32, expected: &[&str], more: bool| {
        let page = map.scan(&Scan { keys, after: after.map(bytes), limit }).unwrap();
        assert_eq!((keys_of(&page), page.more), (expected.to_vec(), more));
        for pair in &page.pairs {
            assert_eq!(
                map.get(&pair.key).unwrap(),
                Some(Versioned { value: pair.value.clone(), version: pair.version })
            );
        }
    };
    let all = ["a", "ab", "abc", "ac", "b", "b\u{0}", "c"];
    check(prefix(""), None, 100, &all, false);
    check(prefix(""), None, 7, &all, false);
    check(prefix(""), None, 6, &all[..6], true);
    check(prefix(""), None, 0, &all[..1], true);
    check(prefix(""), Some("ac"), 2, &["b", "b\u{0}"], true);
    check(prefix("a"), None, 100, &["a", "ab", "abc", "ac"], false);
    check(prefix("ab"), None, 1, &["ab"], true);
    check(prefix("ab"), Some("ab"), 1, &["abc"], false);
    check(prefix("ab"), Some("abc"), 1, &[], false);
    check(prefix("b"), Some("a"), 9, &["b", "b\u{0}"], false); // `after` before the first key cuts nothing
    check(range("ac", None), Some("a"), 2, &["ac", "b"], true);
    check(prefix("ab"), Some("z"), 9, &[], false);
    check(prefix("x"), None, 9, &[], false);
    check(range("", None), None, 100, &all, false);
    check(range("ab", Some("b")), None, 100, &["ab", "abc", "ac"], false);
    check(range("ab", Some("b")), None, 3, &["ab", "abc", "ac"], false);
    check(range("ab", Some("b\u{0}")), Some("ac"), 9, &["b"], false);
    check(range("aa", Some("aa")), None, 9, &[], false);
    check(range("c", Some("a")), None, 9, &[], false); // the end is before the start
    check(range("b", None), None, 9, &["b", "b\u{0}", "c"], false);
    check(range("", Some("")), None, 9, &[], false);
}

#[test]
fn scan_pages_are_bounded_in_bytes_and_hold_at_least_one_pair() {
    let mut log = Log::new(Limits::default());
    let value = "v".repeat(400 * 1024);
    for key in ["a", "b", "c", "d", "e"] {
        log.write_in_new_session(put(key, &value));
    }
    log.write_in_new_session(Command::Put { key: bytes("big"), value: Bytes::from(vec![1; 1024 * 1024]) });
    let mut after = None;
    let mut pages = Vec::new();
    // Bounded, so that a page without progress is a failure and not a test without end.
    while pages.len() < 10 {
        let page = log.map.scan(&Scan { keys: prefix(""), after, limit: 100 }).unwrap();
        pages.push(keys_of(&page).join(" "));
        after = page.pairs.last().map(|pair| pair.key.clone());
        if !page.more {
            break;
        }
    }
    assert_eq!(pages, ["a b", "big", "c d", "e"]);
}

#[test]
fn scan_pages_are_bounded_in_their_number_of_pairs() {
    let mut map = StateMachine::new(Limits::default());
    for number in 0..u64::from(SCAN_PAGE_PAIRS_MAX) + 1 {
        map.pairs.put(&number.to_be_bytes(), &[], 1).unwrap();
    }
    let page = map.scan(&Scan { keys: prefix(""), after: None, limit: u32::MAX }).unwrap();
    assert_eq!((page.pairs.len(), page.more), (SCAN_PAGE_PAIRS_MAX as usize, true));
    assert!(crate::codec::encode(&page, SMALL_LIMITS.page_bytes()).is_ok());
    let after = page.pairs.last().map(|pair| pair.key.clone());
    let rest = map.scan(&Scan { keys: prefix(""), after, limit: u32::MAX }).unwrap();
    assert_eq!((rest.pairs.len(), rest.more), (1, false));
}
