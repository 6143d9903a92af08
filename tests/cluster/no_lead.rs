//! Leadership transfers beside a voter that does not keep leadership.

use raftmap::errors::MemberError;
use support::{Nodes, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_leadership_transfer_without_a_target_skips_a_no_lead_voter() {
    let mut nodes = Nodes::prepare(3);
    // Of equal candidates, the lowest id is the first.
    nodes.spawn_with(1, |options| options.no_lead()).await;
    nodes.spawn(2).await;
    nodes.spawn(3).await;
    nodes.init().await;
    nodes.wait_all_applied().await;
    let clerk = nodes.clerk();
    for _ in 0..4 {
        let transfer = async || match clerk.transfer_leadership(None).await {
            // The third voter has stalled, and the leader has stayed.
            Err(MemberError::Refused(why)) => Err(why),
            transferred => Ok(transferred.unwrap()),
        };
        assert_ne!(eventually("a transfer", transfer).await, 1);
    }
    let refused = clerk.transfer_leadership(Some(1)).await;
    assert!(matches!(&refused, Err(MemberError::Refused(why)) if why.contains("no_lead")), "{refused:?}");
}
