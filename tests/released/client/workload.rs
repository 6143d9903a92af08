//! The workload of a client: appends, and the writes that the backends for Django and `limits` make. The client checks all but
//! the appends itself, and panics at a wrong answer.

use std::time::Duration;

use raftmap::{Clerk, Condition, Error, Transacted, Transaction};
use tokio::time::timeout;

use super::writes::{self, CALL_DEADLINE, PAUSE, WRITE_TIMEOUT};

/// No test lasts as long as this TTL.
const TTL: Duration = Duration::from_secs(86_400);

/// Runs rounds until `end` resolves, and returns how many. A round appends its number and makes the other calls, so the appends
/// stand still if one of those does.
pub(crate) async fn run(clerk: Clerk, key: String, end: impl Future) -> Result<u64, Error> {
    let eager = clerk.with_deadline(CALL_DEADLINE);
    let own = clerk.with_deadline(WRITE_TIMEOUT).within(format!("{key}:"));

    let mut end = std::pin::pin!(end);
    let mut rounds = 0_u64;
    while timeout(PAUSE, &mut end).await.is_err() {
        writes::append(&eager, &key, rounds).await?;
        assert_eq!(own.add_for("hits", 1, TTL).await? as u64, rounds + 1, "{key}");
        add_replace_and_remove_entry(&own).await?;
        rounds += 1;
    }
    Ok(rounds)
}

/// The entry is added only once, and keeps its TTL with a new value. It is not added if that of an earlier round has come back.
async fn add_replace_and_remove_entry(clerk: &Clerk) -> Result<(), Error> {
    let add = Transaction::new().when(Condition::absent("entry")).put_for("entry", "first", TTL);
    clerk.apply(add.clone()).await?;
    assert!(!matches!(clerk.commit(add).await?, Transacted::Done { .. }));

    let replace = Transaction::new().when(Condition::holds("entry", "first")).replace("entry", "second");
    clerk.apply(replace).await?;
    let found = clerk.get_with_ttl(["entry"]).await?.remove(0);
    assert!(found.as_ref().is_some_and(|found| found.left.is_some()), "{found:?}");

    clerk.apply(Transaction::new().when(Condition::holds("entry", "second")).delete("entry")).await?;
    Ok(())
}
