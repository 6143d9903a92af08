//! `SENTINEL`, by which a client finds another member when its own has died.
//!
//! A Sentinel client has a list of sentinels. It asks one after another for the address of the master, and then
//! connects to that address. In raftmap every member serves every command. So each member acts as a sentinel that names
//! itself as the master, for as long as it reaches a quorum.

use std::net::SocketAddr;

use crate::Address;
use crate::redis::commands::RedisCommand;
use crate::redis::reply::{CommandResult, ErrorReply, RespReply, err_reply};
use crate::redis::resp::upper_case_arg;

/// The name under which clients must ask for the master.
const SENTINEL_MASTER_NAME: &str = "raftmap";

/// The host and port at which a client reaches this listener.
#[derive(Clone, Debug)]
pub(in crate::redis) struct HostAndPort {
    host: String,
    port: u16,
}

impl HostAndPort {
    /// Splits a configured `host:port`, and removes the brackets of an IPv6 host. Returns `None` without a valid port.
    pub(in crate::redis) fn from_address(address: &Address) -> Option<Self> {
        let (host, port) = address.as_str().rsplit_once(':')?;
        Some(Self { host: host.trim_matches(['[', ']']).into(), port: port.parse().ok()? })
    }
}

impl From<SocketAddr> for HostAndPort {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_canonical().to_string(), port: address.port() }
    }
}

/// Executes a `SENTINEL` subcommand. `own_address` is this listener's address, and `quorum` the result of a check for a
/// quorum. Without a quorum, each reply is the one that makes clients ask their next sentinel.
pub(in crate::redis) fn sentinel(
    command: &RedisCommand,
    own_address: &HostAndPort,
    quorum: Result<(), ErrorReply>,
) -> CommandResult {
    let ([verb], args) = command.split_args()?;
    match (upper_case_arg(verb).as_str(), args) {
        ("GET-MASTER-ADDR-BY-NAME", [name]) if name == SENTINEL_MASTER_NAME && quorum.is_ok() => {
            Ok(RespReply::Array(vec![
                RespReply::bulk_string(own_address.host.clone()),
                RespReply::bulk_string(own_address.port.to_string()),
            ]))
        }
        ("GET-MASTER-ADDR-BY-NAME", [_]) => Ok(RespReply::NilArray),
        ("MASTERS", []) => Ok(RespReply::Array(vec![describe_sentinel_master(own_address, quorum.is_ok())])),
        ("MASTER" | "SENTINELS" | "REPLICAS" | "SLAVES", [name]) if name != SENTINEL_MASTER_NAME => {
            Err(err_reply(format!(
                "No such master with that name: the master's name is '{SENTINEL_MASTER_NAME}'"
            )))
        }
        ("MASTER", [_]) => quorum.map(|()| describe_sentinel_master(own_address, true)),
        ("SENTINELS" | "REPLICAS" | "SLAVES", [_]) => quorum.map(|()| RespReply::Array(Vec::new())),
        (verb, _) => Err(err_reply(format!(
            "unknown subcommand or wrong number of arguments for '{verb}': raftmap knows SENTINEL GET-MASTER-ADDR-BY-NAME, \
             MASTERS, MASTER, SENTINELS, REPLICAS"
        ))),
    }
}

/// Describes this listener as the master. Unless `is_up` is set, the flags say that the master is down.
fn describe_sentinel_master(own_address: &HostAndPort, is_up: bool) -> RespReply {
    let fields = [
        ("name", SENTINEL_MASTER_NAME),
        ("ip", &own_address.host),
        ("port", &own_address.port.to_string()),
        ("runid", ""),
        ("flags", if is_up { "master" } else { "s_down,o_down,master" }),
        ("role-reported", "master"),
        ("num-slaves", "0"),
        ("num-other-sentinels", "0"),
        ("quorum", "1"),
    ];

    RespReply::Map(
        fields
            .iter()
            .flat_map(|(name, value)| [name, value])
            .map(|text| RespReply::bulk_string(text.to_string()))
            .collect(),
    )
}
