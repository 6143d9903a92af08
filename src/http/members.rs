//! Collects the status of the cluster's members, for `/status` and `/status/cluster`.
//!
//! Each member is described by a *row* ([`NodeStatusRow`]), as in the output of `raftmap status`. This node's row comes
//! from its own monitor. The other members are asked for their reports over the network, all at once.
//!
//! - The [`Monitor`] is a handle through which the local node is asked about itself.
//! - A *report* ([`NodeReport`]) is what one node says about itself, including the members that it knows.
//! - A *wrong address* ([`WrongAddress`]) is an address that does not lead to its member, for example because another
//!   node answers there.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::admin::cluster_status::NodeStatusRow;
use crate::cluster::{AddressFault, Monitor, NodeReport, WrongAddress};
use crate::{Address, Result, admin};

/// How long to wait for a member's report from one IP address. A member gets twice this time in all, for resolving its
/// name and trying its addresses.
const MEMBER_REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns this node's row. The row shows the node's address in the cluster's configuration, or else the address that
/// it listens on.
pub(super) async fn own_status_row(monitor: &Monitor) -> Result<NodeStatusRow> {
    let report = monitor.report().await?;

    // `members.node` is the id of the reporting node, so this finds the node's own entry in its list of members.
    let listed = report.members.as_ref().and_then(|members| members.get(members.node)?.address.clone());
    let address = listed.unwrap_or_else(|| monitor.listen.clone());
    Ok(NodeStatusRow::from_report(address.clone(), address, report))
}

/// Returns this node's id, and the rows of this node and of the other members that it knows, ordered by id. A member
/// without an address has a row only if a wrong address is known for it.
pub(super) async fn member_rows(monitor: &Monitor) -> Result<(u64, Vec<NodeStatusRow>)> {
    let own = own_status_row(monitor).await?;
    let own_id = own.members.node;

    // Ask the other members that this node's own row lists. Each row is paired with its member's id, for sorting.
    let mut rows = Vec::new();
    let mut requests = JoinSet::new();
    for member in own.members.members.iter().filter(|member| member.id != own_id) {
        let id = member.id;
        if let Some(address) = member.address.clone() {
            let monitor = monitor.clone();
            requests.spawn(async move { (id, remote_status_row(&monitor, id, address).await) });
        } else if let Some(wrong) = own.wrong_addresses.iter().find(|wrong| wrong.node == id) {
            rows.push((id, NodeStatusRow::at_wrong_address(wrong.clone())));
        }
    }

    rows.extend(requests.join_all().await);
    rows.push((own_id, own));
    rows.sort_by_key(|(id, _)| *id);
    Ok((own_id, rows.into_iter().map(|(_, row)| row).collect()))
}

/// Asks the member `id` at `address` for its report, and returns its row. If there is no report, or another node
/// answers, the row says so.
async fn remote_status_row(monitor: &Monitor, id: u64, address: Address) -> NodeStatusRow {
    let report = timeout(2 * MEMBER_REPORT_TIMEOUT, request_report(monitor, &address)).await;
    let report = report.unwrap_or_else(|_| Err(format!("{address} does not respond")));

    match report {
        Ok(report) if report.status.id.0 != id => {
            let fault = AddressFault::OtherNode(report.status.id.0);
            NodeStatusRow::at_wrong_address(WrongAddress { node: id, address, is_advertised: false, fault })
        }
        Ok(report) => NodeStatusRow::from_report(address.clone(), address, report),
        Err(why) => NodeStatusRow::for_unreachable_server(address, why),
    }
}

/// Resolves `name`, and returns the report from the first of its addresses that answers. The error describes the first
/// failure.
async fn request_report(monitor: &Monitor, name: &Address) -> Result<NodeReport, String> {
    let endpoint = monitor.endpoint.as_ref().ok_or("a private map has no network")?;

    admin::report_by_name(endpoint, name, MEMBER_REPORT_TIMEOUT).await
}
