//! Server information that clients request when they connect.

use super::commands::Command;
use super::draft::Draft;
use super::glob::Glob;
use super::resp::{OK, Outcome, Reply, Version, number, refusal, upper};

/// The Redis version reported to clients, which choose their commands by it. The tests compare replies with this version.
const LIKE: &str = "7.0.0";

/// The `CONFIG GET` values: the settings of a Redis server with equivalent behaviour.
const SETTINGS: [(&str, &str); 7] = [
    ("appendfsync", "always"),
    ("appendonly", "yes"),
    ("databases", "1"),
    ("maxmemory", "0"),
    ("maxmemory-policy", "noeviction"),
    ("notify-keyspace-events", "g$xKE"),
    ("save", ""),
];

pub(super) fn ping(_: &mut Draft, command: &Command) -> Outcome {
    Ok(command.args.first().cloned().map_or(Reply::Status("PONG"), Reply::Bulk))
}

pub(super) fn select(_: &mut Draft, command: &Command) -> Outcome {
    let ([database], _) = command.first()?;
    if number(database)? == 0 { Ok(OK) } else { Err(refusal("DB index is out of range")) }
}

pub(super) fn config(_: &mut Draft, command: &Command) -> Outcome {
    let ([verb], patterns) = command.first()?;
    if upper(verb) != "GET" {
        return Err(refusal("raftmap knows CONFIG GET alone: it is set up when it is started"));
    }
    let patterns = patterns.iter().map(Glob::new).collect::<Result<Vec<_>, _>>()?;
    let asked =
        SETTINGS.iter().filter(|(name, _)| patterns.iter().any(|pattern| pattern.matches(name.as_bytes())));
    Ok(Reply::Map(asked.flat_map(|(name, value)| [*name, *value]).map(Reply::text).collect()))
}

pub(super) fn info(_: &mut Draft, _: &Command) -> Outcome {
    let own = env!("CARGO_PKG_VERSION");
    Ok(Reply::text(format!(
        "# Server\r\nredis_version:{LIKE}\r\nredis_mode:standalone\r\nraftmap_version:{own}\r\n\r\n\
         # Persistence\r\nloading:0\r\n\r\n# Replication\r\nrole:master\r\n\r\n# Cluster\r\ncluster_enabled:0\r\n"
    )))
}

pub(super) fn hello(version: Version, id: i64) -> Reply {
    let fields = [
        ("server", Reply::text("raftmap")),
        ("version", Reply::text(LIKE)),
        ("proto", Reply::Integer(version as i64)),
        ("id", Reply::Integer(id)),
        ("mode", Reply::text("standalone")),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ];
    Reply::Map(fields.into_iter().flat_map(|(name, value)| [Reply::text(name), value]).collect())
}
