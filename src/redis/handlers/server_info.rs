//! The commands that describe the server: `PING`, `CONFIG GET`, `INFO`, `ROLE`, and the reply to `HELLO`.
//!
//! Client libraries send these commands when they connect, and adapt to the replies. The listener therefore describes
//! itself as a standalone Redis master whose behaviour is closest to its own.

use super::keyspace;
use crate::redis::commands::RedisCommand;
use crate::redis::glob::Glob;
use crate::redis::reply::{CommandResult, RespReply, RespVersion, err_reply};
use crate::redis::resp::upper_case_arg;
use crate::redis::store::RedisDatabaseStore;

/// The Redis version reported to clients, which choose their commands by it. The tests compare replies with this
/// version.
const REPORTED_REDIS_VERSION: &str = "7.0.0";

/// Replies with the command's argument, or with `PONG` if there is none. This serves both `PING` and `ECHO`.
pub(in crate::redis) fn ping(command: &RedisCommand) -> CommandResult {
    Ok(command.args.first().cloned().map_or(RespReply::Status("PONG"), RespReply::Bulk))
}

/// `CONFIG GET pattern...`: reports the settings of a Redis server with equivalent behaviour. `databases` is the
/// listener's number of databases.
pub(in crate::redis) fn config(command: &RedisCommand, databases: usize) -> CommandResult {
    let ([verb], patterns) = command.split_args()?;
    if upper_case_arg(verb) != "GET" {
        return Err(err_reply("raftmap knows CONFIG GET alone: it is set up when it is started"));
    }

    let databases = databases.to_string();
    let settings = [
        ("appendfsync", "always"),
        ("appendonly", "yes"),
        ("databases", databases.as_str()),
        ("maxmemory", "0"),
        ("maxmemory-policy", "noeviction"),
        ("notify-keyspace-events", "g$xKE"),
        ("save", ""),
    ];

    let globs = patterns.iter().map(|pattern| Glob::new(&pattern.to_ascii_lowercase().into()));
    let globs = globs.collect::<Result<Vec<_>, _>>()?;
    let mut reply = Vec::new();
    for (name, value) in settings {
        if !globs.iter().any(|glob| glob.matches(name.as_bytes())) {
            continue;
        }

        // Redis repeats a name as the client has spelled it.
        let spelled = patterns.iter().find(|pattern| pattern.eq_ignore_ascii_case(name.as_bytes()));
        reply.push(RespReply::Bulk(spelled.cloned().unwrap_or(name.into())));
        reply.push(RespReply::bulk_string(value.to_string()));
    }
    Ok(RespReply::Map(reply))
}

/// `INFO [section...]`: describes the server. Without a quorum, the member describes itself as a Redis replica that has
/// lost its master.
pub(in crate::redis) async fn info(
    command: &RedisCommand,
    stores: &[RedisDatabaseStore],
    has_quorum: bool,
) -> CommandResult {
    let asked: Vec<String> = command.args.iter().map(|name| upper_case_arg(name)).collect();
    let is_asked =
        |name: &str| asked.iter().any(|asked| [name, "ALL", "EVERYTHING"].contains(&asked.as_str()));

    let own_version = env!("CARGO_PKG_VERSION");
    let server = format!(
        "redis_version:{REPORTED_REDIS_VERSION}\r\nredis_mode:standalone\r\nraftmap_version:{own_version}"
    );
    let role = if has_quorum { "role:master" } else { "role:slave\r\nmaster_link_status:down" };
    let default_sections = [
        ("Server", &*server),
        ("Persistence", "loading:0"),
        ("Replication", role),
        ("Cluster", "cluster_enabled:0"),
    ];

    let wants_defaults = asked.is_empty() || is_asked("DEFAULT");
    let mut sections = Vec::new();
    for (name, lines) in default_sections {
        if wants_defaults || is_asked(&name.to_uppercase()) {
            sections.push(format!("# {name}\r\n{lines}\r\n"));
        }
    }

    // This section is sent only on request. Clients send `INFO` whenever they connect, and counting the keys under a
    // prefix reads all of them.
    if is_asked("KEYSPACE") && has_quorum {
        let mut section = String::from("# Keyspace\r\n");
        for store in stores {
            let keys = keyspace::count_keys(&store.clerk).await?;
            if keys > 0 {
                section += &format!("db{}:keys={keys}\r\n", store.database.number);
            }
        }
        sections.push(section);
    }

    Ok(RespReply::bulk_string(sections.join("\r\n")))
}

/// Returns the reply to `ROLE`: a master at replication offset 0, without replicas.
pub(in crate::redis) fn role_reply() -> RespReply {
    RespReply::Array(vec![
        RespReply::bulk_string("master"),
        RespReply::Integer(0),
        RespReply::Array(Vec::new()),
    ])
}

/// Returns the reply to `HELLO`, for the connection with the number `id`.
pub(in crate::redis) fn hello_reply(version: RespVersion, id: i64) -> RespReply {
    let fields = [
        ("server", RespReply::bulk_string("raftmap")),
        ("version", RespReply::bulk_string(REPORTED_REDIS_VERSION)),
        ("proto", RespReply::Integer(version as i64)),
        ("id", RespReply::Integer(id)),
        ("mode", RespReply::bulk_string("standalone")),
        ("role", RespReply::bulk_string("master")),
        ("modules", RespReply::Array(Vec::new())),
    ];

    RespReply::Map(
        fields.into_iter().flat_map(|(name, value)| [RespReply::bulk_string(name), value]).collect(),
    )
}
