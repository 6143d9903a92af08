//! The behaviour of the calls that 0.6.0 added, on nodes in this process.

use std::time::Duration;

use raftmap::blocking::Map;
use raftmap::errors::OptionsError;
use raftmap::typed::TypedEvent;
use raftmap::{NodeOptions, Transaction};
use support::{DEADLINE, free_address};

use super::fixtures::v0_5::SECRET;
use super::fixtures::v0_6;

#[test]
fn one_call_starts_a_member_and_another_begins_its_cluster() -> raftmap::Result<()> {
    let folder = v0_6::unpack();
    let [dir, secret] = ["member", SECRET].map(|name| folder.path().join(name));
    let members = [(1, free_address())];
    let unlisted = NodeOptions::for_member(&dir, 2, members, &secret).unwrap_err();
    assert!(matches!(unlisted, OptionsError::Members { .. }));
    assert!(
        format!("{unlisted:?}").ends_with(&unlisted.to_string()),
        "an error from `main` shows its message"
    );

    let map = Map::start_member(dir, 1, members, secret)?.with_deadline(DEADLINE);
    map.init_cluster(DEADLINE)?;
    map.wait_ready(DEADLINE)?;
    assert_eq!(map.add("count", 1)?, 1);
    Ok(())
}

#[test]
fn typed_maps_share_a_transaction_and_are_read_and_watched_by_the_first_part_of_their_keys()
-> raftmap::Result<()> {
    let map = Map::temporary()?.with_deadline(DEADLINE);
    let orders = map.typed::<(u64, u32), String>("orders");
    let stock = map.typed::<String, i64>("stock");
    let tea = "tea".to_owned();
    let mut watch = orders.within(&7).watch(.., None)?;

    let order = Transaction::new()
        .when_absent(&orders, &(7, 1))
        .put_in(&orders, &(7, 1), &tea)?
        .put_for_in(&orders, &(8, 1), &tea, Duration::from_secs(3_600))?
        .add_in(&stock, &tea, -1);
    map.apply(order.clone())?;
    map.apply(order).unwrap_err();

    let Some(TypedEvent::Changes { mut changes, .. }) = watch.next_timeout(DEADLINE)? else {
        panic!("no change")
    };
    let change = changes.remove(0)?;
    assert_eq!((change.key, change.before, change.now, change.expired), (1, None, Some(tea.clone()), false));
    assert_eq!(orders.mirror()?.view().within(&7).range(..)?, [(1, tea.clone())]);
    assert!(matches!(orders.get_with_ttl(&(8, 1))?, Some((_, Some(_)))));
    assert_eq!(stock.add(&tea, 10)?, 9);
    assert_eq!(stock.get(&stock.push(&5)?)?, Some(5));

    assert_eq!(orders.within(&7).delete_all(..)?, 1);
    assert_eq!(orders.get_many(&[(7, 1), (8, 1)])?, [None, Some(tea)]);
    Ok(())
}
