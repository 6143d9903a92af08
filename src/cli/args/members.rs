//! Parses the addresses of servers, and lists of a cluster's members such as `1=node-1.example:7001,2=10.0.0.2:7001`.

use std::collections::BTreeMap;

use raftmap::Address;

/// Parses a server's `HOST:PORT`, without resolving the name.
pub(crate) fn parse_server_address(text: &str) -> Result<Address, String> {
    text.trim()
        .parse()
        .map_err(|_| format!("`{text}` is not an address: write HOST:PORT, for example 127.0.0.1:7001"))
}

/// Parses one member's `ID=HOST:PORT` into its node id and its address.
pub(crate) fn parse_member(text: &str) -> Result<(u64, Address), String> {
    let refuse =
        || format!("`{text}` is not a valid member: write ID=HOST:PORT, for example 1=127.0.0.1:7001");
    let (id, address) = text.trim().split_once('=').ok_or_else(refuse)?;

    let id = id.parse().map_err(|_| refuse())?;
    let address = parse_server_address(address).map_err(|_| refuse())?;
    Ok((id, address))
}

/// Returns the members' addresses by node id. Fails if an id is listed twice.
pub(crate) fn collect_addresses_by_id(listed: Vec<(u64, Address)>) -> Result<BTreeMap<u64, Address>, String> {
    let mut members = BTreeMap::new();
    for (id, address) in listed {
        if let Some(other) = members.insert(id, address.clone()) {
            return Err(format!("node {id} is listed twice, at {other} and at {address}"));
        }
    }
    Ok(members)
}
