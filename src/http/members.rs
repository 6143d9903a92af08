//! The rows of the status: this node's own, and those that the other members report.

use std::time::Duration;

use raftmap_process::runtime::lookup_host;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster::{AddressFault, WrongAddress};
use crate::status::NodeStatusRow;
use crate::{Address, Error, Monitor, NodeReport, Result, admin, chain};

/// For another member's report.
const MEMBER_REPORT_TIMEOUT: Duration = Duration::from_millis(1_500);

pub(super) async fn own_status_row(monitor: &Monitor) -> Result<NodeStatusRow> {
    let report = monitor.report().await?;
    let listed = report.members.as_ref().and_then(|members| members.get(members.node)?.address.clone());
    let address = listed.unwrap_or_else(|| monitor.listen.clone());
    Ok(NodeStatusRow::from_report(address.clone(), address, report))
}

/// This node's id, and a row for it and for each other member that it knows, ordered by id.
pub(super) async fn member_rows(monitor: &Monitor) -> Result<(u64, Vec<NodeStatusRow>)> {
    let own = own_status_row(monitor).await?;
    let mut others = JoinSet::new();
    let node = own.members.node;
    let mut rows = Vec::new();
    for member in own.members.members.iter().filter(|member| member.id != node) {
        let (id, monitor, Some(address)) = (member.id, monitor.clone(), member.address.clone()) else {
            let wrong = own.wrong_addresses.iter().find(|wrong| wrong.node == member.id);
            rows.extend(wrong.map(|wrong| (member.id, NodeStatusRow::at_wrong_address(wrong.clone()))));
            continue;
        };
        others.spawn(async move {
            let report = timeout(2 * MEMBER_REPORT_TIMEOUT, request_report(&monitor, &address)).await;
            match report.unwrap_or_else(|_| Err(format!("{address} does not respond"))) {
                Ok(report) if report.status.id.0 != id => {
                    let fault = AddressFault::OtherNode(report.status.id.0);
                    (
                        id,
                        NodeStatusRow::at_wrong_address(WrongAddress {
                            node: id,
                            address,
                            is_advertised: false,
                            fault,
                        }),
                    )
                }
                Ok(report) => (id, NodeStatusRow::from_report(address.clone(), address, report)),
                Err(why) => (id, NodeStatusRow::for_unreachable_server(address, why)),
            }
        });
    }
    rows.extend(others.join_all().await);
    rows.push((node, own));
    rows.sort_by_key(|(id, _)| *id);
    Ok((node, rows.into_iter().map(|(_, row)| row).collect()))
}

/// The report from the first of a name's addresses that gives one.
async fn request_report(monitor: &Monitor, name: &Address) -> Result<NodeReport, String> {
    let endpoint = monitor.endpoint.as_ref().ok_or("a private map has no network")?;
    let mut why = format!("{name} cannot be resolved");
    for address in lookup_host(name.as_str()).await.into_iter().flatten() {
        match admin::report_via_endpoint(endpoint.clone(), address, MEMBER_REPORT_TIMEOUT).await {
            Ok(report) => return Ok(report),
            Err(Error::NoAnswer { .. }) => why = format!("{name} does not respond"),
            Err(error) => why = chain(&error),
        }
    }
    Err(why)
}
