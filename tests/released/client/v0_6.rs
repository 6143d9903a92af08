//! The workload of a 0.6.0 client: appends, and a transaction on two typed maps, whose tuple keys are then read by their first part.
//! The client checks all but the appends itself, and panics at a wrong answer.

use std::time::Duration;

use raftmap::{Clerk, Error, Transaction};
use tokio::time::timeout;

use super::writes::{self, CALL_DEADLINE, PAUSE, WRITE_TIMEOUT};

/// No test lasts as long as this TTL.
const ORDER_TTL: Duration = Duration::from_secs(86_400);

/// Runs rounds until `end` resolves, and returns how many. A round appends its number and makes the other calls, so the appends
/// stand still if one of those does.
pub(crate) async fn run(clerk: Clerk, key: String, end: impl Future) -> Result<u64, Error> {
    let eager = clerk.with_deadline(CALL_DEADLINE);
    let own = clerk.with_deadline(WRITE_TIMEOUT).within(format!("{key}:"));

    let mut end = std::pin::pin!(end);
    let mut rounds = 0_u64;
    while timeout(PAUSE, &mut end).await.is_err() {
        writes::append(&eager, &key, rounds).await?;
        place_and_remove_orders(&own, rounds).await?;
        rounds += 1;
    }
    Ok(rounds)
}

/// The transaction's conditions fail if an earlier order has come back, and the count is wrong if one is lost or applied twice.
async fn place_and_remove_orders(clerk: &Clerk, round: u64) -> Result<(), Error> {
    let orders = clerk.typed::<(u64, u32), String>("orders");
    let counts = clerk.typed::<u32, i64>("counts");

    let place = Transaction::new()
        .when_count(&orders, .., 0..=0, u64::MAX)
        .put_in(&orders, &(round, 1), &"tea".into())?
        .put_for_in(&orders, &(round, 2), &"milk".into(), ORDER_TTL)?
        .add_in(&counts, &0, 1);
    clerk.apply(place).await?;

    let placed = orders.within(&round);
    assert_eq!(placed.range(.., 10).await?, [(1, "tea".into()), (2, "milk".into())]);
    assert!(matches!(placed.get_with_ttl(&2).await?, Some((_, Some(_)))), "the TTL of round {round}");
    assert_eq!(counts.add(&0, 0).await? as u64, round + 1);
    placed.delete_all(..).await?;
    Ok(())
}
