//! Server information that clients request when they connect.

use super::keyspace;
use crate::redis::commands::Command;
use crate::redis::glob::Glob;
use crate::redis::reply::{CommandResult, Reply, RespVersion, err_reply};
use crate::redis::resp::upper_case_arg;
use crate::redis::store::DatabaseStore;

/// The Redis version reported to clients, which choose their commands by it. The tests compare replies with this version.
const REPORTED_REDIS_VERSION: &str = "7.0.0";

pub(in crate::redis) fn ping(command: &Command) -> CommandResult {
    Ok(command.args.first().cloned().map_or(Reply::Status("PONG"), Reply::Bulk))
}

/// `CONFIG GET` reports the settings of a Redis server with equivalent behaviour.
pub(in crate::redis) fn config(command: &Command, databases: usize) -> CommandResult {
    let ([verb], patterns) = command.split_args()?;
    if upper_case_arg(verb) != "GET" {
        return Err(err_reply("raftmap knows CONFIG GET alone: it is set up when it is started"));
    }
    let settings = [
        ("appendfsync", "always"),
        ("appendonly", "yes"),
        ("databases", &databases.to_string()),
        ("maxmemory", "0"),
        ("maxmemory-policy", "noeviction"),
        ("notify-keyspace-events", "g$xKE"),
        ("save", ""),
    ];
    let globs = patterns.iter().map(|pattern| Glob::new(&pattern.to_ascii_lowercase().into()));
    let globs = globs.collect::<Result<Vec<_>, _>>()?;
    let asked = settings.iter().filter(|(name, _)| globs.iter().any(|glob| glob.matches(name.as_bytes())));
    let pair = |(name, value): &(&'static str, &str)| {
        // Redis repeats a name as the client has spelled it.
        let spelled = patterns.iter().find(|pattern| pattern.eq_ignore_ascii_case(name.as_bytes()));
        [Reply::Bulk(spelled.cloned().unwrap_or((*name).into())), Reply::text(value.to_string())]
    };
    Ok(Reply::Map(asked.flat_map(pair).collect()))
}

/// Without a quorum, the member describes itself as Redis does a replica that has lost its master.
pub(in crate::redis) async fn info(
    command: &Command,
    stores: &[DatabaseStore],
    has_quorum: bool,
) -> CommandResult {
    let asked: Vec<String> = command.args.iter().map(|name| upper_case_arg(name)).collect();
    let names = |name: &str| asked.iter().any(|asked| [name, "ALL", "EVERYTHING"].contains(&asked.as_str()));
    let own = env!("CARGO_PKG_VERSION");
    let server =
        format!("redis_version:{REPORTED_REDIS_VERSION}\r\nredis_mode:standalone\r\nraftmap_version:{own}");
    let role = if has_quorum { "role:master" } else { "role:slave\r\nmaster_link_status:down" };
    let usual = [
        ("Server", &*server),
        ("Persistence", "loading:0"),
        ("Replication", role),
        ("Cluster", "cluster_enabled:0"),
    ];
    let wanted =
        usual.iter().filter(|(name, _)| asked.is_empty() || names("DEFAULT") || names(&name.to_uppercase()));
    let mut sections: Vec<String> = wanted.map(|(name, lines)| format!("# {name}\r\n{lines}\r\n")).collect();
    // Not by default: clients send `INFO` when they connect, and counting the keys under a prefix reads them all.
    if names("KEYSPACE") && has_quorum {
        let mut section = String::from("# Keyspace\r\n");
        for store in stores {
            if let keys @ 1.. = keyspace::count_keys(&store.clerk).await? {
                section += &format!("db{}:keys={keys}\r\n", store.database.number);
            }
        }
        sections.push(section);
    }
    Ok(Reply::text(sections.join("\r\n")))
}

pub(in crate::redis) fn role() -> Reply {
    Reply::Array(vec![Reply::text("master"), Reply::Integer(0), Reply::Array(Vec::new())])
}

pub(in crate::redis) fn hello(version: RespVersion, id: i64) -> Reply {
    let fields = [
        ("server", Reply::text("raftmap")),
        ("version", Reply::text(REPORTED_REDIS_VERSION)),
        ("proto", Reply::Integer(version as i64)),
        ("id", Reply::Integer(id)),
        ("mode", Reply::text("standalone")),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ];
    Reply::Map(fields.into_iter().flat_map(|(name, value)| [Reply::text(name), value]).collect())
}
