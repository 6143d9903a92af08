//! The workload of a 0.2.0 client: appends, transactions, keys with a TTL, and a watch. The client checks the last three
//! itself, and panics at a wrong answer.

use std::time::Duration;

use raftmap::{Clerk, Condition, Error, Event, Keys, Scan, Transacted, Transaction, Watch};
use tokio::time::{Instant, timeout};

use super::writes::{self, CALL_DEADLINE, PAUSE, WRITE_TIMEOUT};

const SHORT_TTL: Duration = Duration::from_millis(300);
const LONG_TTL: Duration = Duration::from_secs(3_600);

/// Runs rounds until `end` resolves, and returns how many. A round appends its number, commits a transaction and waits until
/// the watch has passed that. So the appends stand still if either of the other two does.
pub(crate) async fn run(clerk: Clerk, key: String, end: impl Future) -> Result<u64, Error> {
    let (eager, clerk) = (clerk.with_deadline(CALL_DEADLINE), clerk.with_deadline(WRITE_TIMEOUT));
    let (own_eager, own) = (eager.within(format!("{key}:")), clerk.within(format!("{key}:")));
    own.put_for("long", "", LONG_TTL).await?;
    let mut version = own.put("count", "0").await?;
    let mut watcher = Watcher::new(own.watch(Keys::prefix(""), Some(version)).await?, version);

    let (mut end, mut rounds) = (std::pin::pin!(end), 0);
    while timeout(PAUSE, &mut end).await.is_err() {
        writes::append(&eager, &key, rounds).await?;
        rounds += 1;
        version = count(&own_eager, version, rounds).await?;
        watcher.reach(version).await?;
    }

    let begun = Instant::now();
    while !own.scan(Scan::prefix("short/")).await?.pairs.is_empty() {
        assert!(begun.elapsed() < WRITE_TIMEOUT, "{key}: keys outlive their TTL");
        tokio::time::sleep(PAUSE).await;
    }
    let left = own.lives(["long"]).await?.remove(0).and_then(|long| long.left);
    assert!(left.is_some_and(|left| left < LONG_TTL && left > LONG_TTL / 2), "{key}: TTL {left:?}");
    let Watcher { counts, expiries, .. } = watcher;
    assert!(counts > rounds / 2 && expiries > 0, "{key}: {counts} of {rounds} watched, {expiries} expiries");
    Ok(rounds)
}

/// Raises the counter at `version` to `round`, and returns its new version. A transaction that is lost or executed twice
/// leaves the condition of this one or the next unmet.
async fn count(clerk: &Clerk, version: u64, round: u64) -> Result<u64, Error> {
    let transaction = Transaction::new()
        .when(Condition::at("count", version))
        .put_for(format!("short/{round}"), "", SHORT_TTL)
        .add("count", 1);
    let transacted = match writes::retry(|| clerk.commit(transaction.clone())).await? {
        Ok(transacted) => transacted,
        Err(pending) => pending.transacted(WRITE_TIMEOUT).await?,
    };
    match transacted {
        Transacted::Done { version, number } if number == round as i64 => Ok(version),
        wrong => panic!("round {round}: {wrong:?}"),
    }
}

/// Checks that a watch delivers each count once and in order, and skips counts only where it reports a gap.
struct Watcher {
    watch: Watch,
    index: u64,
    /// `None` after a gap.
    last_count: Option<u64>,
    counts: u64,
    expiries: u64,
}

impl Watcher {
    fn new(watch: Watch, index: u64) -> Self {
        Self { watch, index, last_count: Some(0), counts: 0, expiries: 0 }
    }

    async fn reach(&mut self, wanted: u64) -> Result<(), Error> {
        while self.index < wanted {
            match timeout(WRITE_TIMEOUT, self.watch.next()).await.expect("the watch stands still")? {
                Event::Gap { after: _, until } => (self.index, self.last_count) = (until, None),
                Event::Changes { index, changes } => {
                    assert!(index > self.index, "entry {index} after entry {}", self.index);
                    self.index = index;
                    self.expiries += changes.iter().filter(|change| change.expired).count() as u64;
                    if let Some(change) = changes.into_iter().find(|change| change.key == "count") {
                        let count = String::from_utf8_lossy(&change.now.unwrap().value).parse().unwrap();
                        assert!(self.last_count.is_none_or(|last| count == last + 1), "count {count}");
                        (self.last_count, self.counts) = (Some(count), self.counts + 1);
                    }
                }
            }
        }
        Ok(())
    }
}
