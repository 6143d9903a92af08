//! `raftmap status --digests`, a hidden flag with which scripts compare replicas.
//!
//! A *digest* is a hash of a server's whole map. Two servers that have applied the log up to the same index must have
//! equal digests.

use raftmap::admin;
use serde_json::{Value, json};

use crate::cli::args::cluster::ClusterConnectionArgs;
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output;

/// Asks all servers concurrently, and prints one JSON object with the applied index and the digest of each. Fails if
/// any server does not answer. This is slow, because each server reads its whole map.
pub(super) async fn print_member_digests(cluster: &ClusterConnectionArgs) -> CliCommandResult {
    let mut queries = tokio::task::JoinSet::new();
    for address in cluster.addresses().await? {
        let options = cluster.options();
        let timeout = cluster.timeout;
        queries.spawn(async move {
            let (applied, digest) = admin::digest(address, &options, timeout).await?;
            let digest: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
            Ok(json!({ "address": address.to_string(), "applied": applied, "digest": digest }))
        });
    }

    let nodes: Result<Vec<Value>, CliFailure> = queries.join_all().await.into_iter().collect();
    output::print_line(&json!({ "nodes": nodes? }).to_string())?;
    Ok(CliExitCode::Done)
}
