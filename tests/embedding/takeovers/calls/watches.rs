//! The rows of watches and mirrors, plain and typed.

use super::*;

/// Asserts that a watch has reported the put of `key`, or a gap.
#[track_caller]
fn assert_reports_key(trial: &Trial, event: Event) {
    if let Event::Changes { index, changes } = event {
        assert_eq!(Vec::from_iter(changes.iter().map(|change| &change.key)), ["key"]);
        assert_eq!(trial.assert_holds("key", "1"), index);
    }
}

/// As [`assert_reports_key`], for the key 7 of a typed map.
#[track_caller]
fn assert_reports_seven(event: TypedEvent<u32, u32>) {
    if let TypedEvent::Changes { changes, .. } = event {
        assert!(matches!(&changes[..], [Ok(change)] if (change.key, change.now) == (7, Some(1))));
    }
}

pub(super) fn rows() -> Vec<Vec<Row>> {
    vec![
        with_async!("Clerk::watch Watch::next_until", |it| {
            let version = it.wait(it.own.put("key", "1")).unwrap();
            let event = it.across(async || {
                it.own.watch(Keys::all(), Some(version - 1)).await?.next_until(version).await
            });
            assert_reports_key(it, event.unwrap().unwrap());
        }),
        blocking!("Map::watch", |it| {
            let version = it.own.put("key", "1").unwrap();
            let mut watch = it.across(|| it.own.watch(Keys::all(), Some(version - 1))).unwrap();
            assert_reports_key(it, watch.next().unwrap().unwrap());
        }),
        with_async!("Watch::next", |it| {
            let mut watch = it.wait(it.own.watch(Keys::all(), None)).unwrap();
            it.put_meanwhile("key");
            assert_reports_key(it, it.across(|| watch.next()).unwrap());
        }),
        blocking!("Watch::next", |it| {
            let mut watch = it.own.watch(Keys::all(), None).unwrap();
            it.put_meanwhile("key");
            assert_reports_key(it, it.across(|| watch.next()).unwrap().unwrap());
        }),
        blocking!("Watch::next_until", |it| {
            let version = it.own.put("key", "1").unwrap();
            it.own.put("later", "1").unwrap();
            let events = it.across(|| {
                let mut watch = it.own.watch(Keys::all(), Some(version - 1))?;
                Ok::<_, Error>((watch.next_until(version)?, watch.next_until(version)?))
            });
            let (Some(event), None) = events.unwrap() else { panic!("not just one event") };
            assert_reports_key(it, event);
        }),
        with_async!("TypedWatch::next_until", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let version = it.wait(typed.put(&7, &1)).unwrap();
            let watch = || typed.watch(.., Some(version - 1));
            let event = it.across(async || watch().await.unwrap().next_until(version).await);
            assert_reports_seven(event.unwrap().unwrap());
        }),
        blocking!("TypedWatch::next_until", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let version = typed.put(&7, &1).unwrap();
            let event = it.across(|| typed.watch(.., Some(version - 1)).unwrap().next_until(version));
            assert_reports_seven(event.unwrap().unwrap());
        }),
        blocking!("Watch::next_timeout", |it| {
            let mut watch = it.own.watch(Keys::all(), None).unwrap();
            it.put_meanwhile("key");
            assert_reports_key(it, it.across(|| watch.next_timeout(DEADLINE)).unwrap().unwrap());
        }),
        both!("Clerk::mirror", |it| {
            assert_eq!(
                it.across(|| it.fixed.mirror(Keys::all())).unwrap().view().unwrap().len(),
                FIXED_PAIRS as usize
            );
        }),
        both!("Mirror::reached", |it| {
            let mirror = it.wait(it.own.mirror(Keys::all())).unwrap();

            // The mirror's long poll gets no response for a key that it does not have.
            let later = it.wait(it.root.put("unwatched", "")).unwrap();
            it.across(|| mirror.reached(later)).unwrap();
            assert!(mirror.view().unwrap().index() >= later);
        }),
        with_async!("Mirror::changed Mirror::next", |it| {
            let mut mirror = it.wait(it.own.mirror(Keys::all())).unwrap();
            it.put_meanwhile("key");
            assert_eq!(it.across(|| mirror.changed()).unwrap().changes[0].key, "key");
        }),
        blocking!("Mirror::next", |it| {
            let mut mirror = it.own.mirror(Keys::all()).unwrap();
            it.put_meanwhile("key");
            assert_eq!(it.across(|| mirror.next()).unwrap().unwrap().changes[0].key, "key");
        }),
        blocking!("Mirror::next_timeout", |it| {
            let mut mirror = it.own.mirror(Keys::all()).unwrap();
            it.put_meanwhile("key");
            assert_eq!(it.across(|| mirror.next_timeout(DEADLINE)).unwrap().unwrap().changes[0].key, "key");
        }),
        both!("TypedMap::mirror", |it| {
            let numbers = it.root.typed::<u32, u32>(FIXED_NUMBERS);
            assert_eq!(it.across(|| numbers.mirror()).unwrap().range(..).unwrap(), fixed_numbers());
        }),
        with_async!("TypedMirror::changed TypedMirror::next", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let mut mirror = it.wait(typed.mirror()).unwrap();
            it.put_meanwhile(typed.key(&7));
            assert_eq!(it.across(|| mirror.changed()).unwrap().remove(0).unwrap().now, Some(1));
        }),
        both!("TypedMirror::reached", |it| {
            let mirror = it.wait(it.own.typed::<u32, u32>("typed").mirror()).unwrap();
            let later = it.wait(it.root.put("unwatched", "")).unwrap();
            it.across(|| mirror.reached(later)).unwrap();
            assert!(mirror.view().unwrap().index() >= later);
        }),
        with_async!("TypedMap::watch TypedWatch::next", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let version = it.wait(typed.put(&7, &1)).unwrap();
            let event = it.across(async || typed.watch(.., Some(version - 1)).await?.next().await);
            assert_reports_seven(event.unwrap());
        }),
        blocking!("TypedMap::watch TypedWatch::next", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let version = typed.put(&7, &1).unwrap();
            let event = it.across(|| typed.watch(.., Some(version - 1)).unwrap().next());
            assert_reports_seven(event.unwrap().unwrap());
        }),
        blocking!("TypedWatch::next_timeout", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let mut watch = typed.watch(.., None).unwrap();
            it.put_meanwhile(typed.key(&7));
            assert_reports_seven(it.across(|| watch.next_timeout(DEADLINE)).unwrap().unwrap());
        }),
        blocking!("TypedMirror::next_timeout", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let mut mirror = typed.mirror().unwrap();
            it.put_meanwhile(typed.key(&7));
            let mut changes = it.across(|| mirror.next_timeout(DEADLINE)).unwrap().unwrap();
            assert_eq!(changes.remove(0).unwrap().now, Some(1));
        }),
        blocking!("TypedMirror::next", |it| {
            let typed = it.own.typed::<u32, u32>("typed");
            let mut mirror = typed.mirror().unwrap();
            it.put_meanwhile(typed.key(&7));
            assert_eq!(it.across(|| mirror.next()).unwrap().unwrap().remove(0).unwrap().now, Some(1));
        }),
    ]
}
