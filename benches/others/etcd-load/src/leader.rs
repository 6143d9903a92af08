//! Finds the member that takes the load.
use etcd_client::Client;
use std::time::Duration;

/// Waits for a member whose status names itself as the leader. Through a follower, each request would pay a hop more.
pub async fn find<'a>(endpoints: &[&'a str]) -> &'a str {
    loop {
        for endpoint in endpoints {
            let status = async { Client::connect([endpoint], None).await?.status().await }.await;
            if status.is_ok_and(|status| status.header().is_some_and(|own| own.member_id() == status.leader())) {
                return endpoint;
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
