//! `raftmap status --digests`, a hidden flag with which scripts compare replicas.

use raftmap::admin;
use serde_json::{Value, json};

use crate::cli::args::cluster::Cluster;
use crate::cli::exit::{Exit, Failure, Outcome};
use crate::cli::terminal::output;

/// Prints one JSON object with each server's applied index and digest. Each server reads its whole map for that.
pub(super) async fn run(cluster: &Cluster) -> Outcome {
    let mut asking = tokio::task::JoinSet::new();
    for address in cluster.addresses().await? {
        let (options, timeout) = (cluster.options(), cluster.timeout);
        asking.spawn(async move {
            let (applied, digest) = admin::digest(address, &options, timeout).await?;
            let digest: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
            Ok(json!({ "address": address.to_string(), "applied": applied, "digest": digest }))
        });
    }
    let nodes: Result<Vec<Value>, Failure> = asking.join_all().await.into_iter().collect();
    output::line(&json!({ "nodes": nodes? }).to_string())?;
    Ok(Exit::Done)
}
