//! Ends the access of a client whose certificate has expired, is revoked, or belongs to a member that was removed.
//!
//! The listener's `ca.pem` may be the cluster's own, so a certificate that the cluster refuses must not work here. The
//! listener asks the leader for the revoked keys and the removed members: for each new connection with a certificate,
//! and once a second for all open ones together.

use std::sync::Arc;
use std::time::Duration;

use raftmap_net::identity::tcp::ClientCertificate;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::Clerk;
use crate::cluster::NodeInfo;

/// The time between two checks of an open connection.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the certificates of one listener's clients.
pub(super) struct CertificateChecker {
    clerk: Clerk,
    /// Stays locked during a question to the leader, so that concurrent checks share the answer.
    latest: Mutex<LatestAnswer>,
}

#[derive(Default)]
struct LatestAnswer {
    /// The answer is current for every check that began before this time.
    current_at: Option<Instant>,
    /// `None` until a leader has answered. Without a leader no command runs, so an earlier answer then stays in use.
    info: Option<Arc<NodeInfo>>,
}

impl CertificateChecker {
    pub(super) fn new(clerk: Clerk) -> Self {
        Self { clerk, latest: Mutex::default() }
    }

    /// Checks a client's certificate against what the cluster has decided until `since`. The error is the reply for the
    /// client.
    pub(super) async fn check(&self, certificate: &ClientCertificate, since: Instant) -> Result<(), String> {
        certificate.check_expiry().map_err(|why| format!("DENIED {why}"))?;

        let Some(info) = self.info_since(since).await else {
            return Err("TRYAGAIN no leader has said yet which certificates are revoked".into());
        };
        if info.revoked.contains(&certificate.fingerprint) {
            return Err("DENIED the key of this certificate is revoked: get a new certificate".into());
        }
        match certificate.node.filter(|id| info.removed.contains(id)) {
            Some(id) => {
                Err(format!("DENIED node {id} was removed from the cluster: get a client's certificate"))
            }
            None => Ok(()),
        }
    }

    /// Waits until [`check`](Self::check) fails for a certificate that has passed it, and returns the error.
    pub(super) async fn wait_until_refused(&self, certificate: &ClientCertificate) -> String {
        loop {
            let since = Instant::now();
            sleep(RECHECK_INTERVAL).await;
            if let Err(why) = self.check(certificate, since).await {
                return why;
            }
        }
    }

    async fn info_since(&self, since: Instant) -> Option<Arc<NodeInfo>> {
        let mut latest = self.latest.lock().await;
        if latest.current_at < Some(since) {
            let asked = Instant::now();
            match self.clerk.leader_info().await {
                Ok(info) => *latest = LatestAnswer { current_at: Some(asked), info: Some(Arc::new(info)) },
                // The checks that have waited meanwhile do not ask again.
                Err(_) => latest.current_at = Some(Instant::now()),
            }
        }
        latest.info.clone()
    }
}
