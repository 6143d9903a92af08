//! `COMMAND`, by which clients ask which commands exist and which of their arguments are keys.
//!
//! The replies describe the rows of [`COMMAND_TABLE`] in the format that Redis uses for its own commands.

use bytes::Bytes;

use crate::redis::commands::{
    COMMAND_TABLE, CommandSpec, KeyArgPositions, RedisCommand, RedisCommandKind, find_command,
};
use crate::redis::reply::{CommandResult, RespReply, err_reply};
use crate::redis::resp::upper_case_arg;

/// The most names in one `COMMAND INFO`, which bounds the size of its reply.
const COMMAND_INFO_NAMES_MAX: usize = 1_024;

/// Executes `COMMAND` and its subcommands. Without a subcommand, it describes all commands.
pub(in crate::redis) fn command_introspection(command: &RedisCommand) -> CommandResult {
    let verb = command.args.first().map_or("INFO".into(), |verb| upper_case_arg(verb));
    Ok(match (verb.as_str(), command.args.get(1..).unwrap_or_default()) {
        ("COUNT", []) => RespReply::saturating_integer(COMMAND_TABLE.len()),
        ("LIST", []) => RespReply::Array(
            COMMAND_TABLE.iter().map(|row| RespReply::bulk_string(row.0.to_lowercase())).collect(),
        ),
        ("INFO", []) => RespReply::Array(COMMAND_TABLE.iter().map(describe_command).collect()),
        ("INFO", names) if names.len() > COMMAND_INFO_NAMES_MAX => {
            return Err(err_reply("COMMAND INFO takes 1024 names at most"));
        }
        ("INFO", names) => RespReply::Array(
            names
                .iter()
                .map(|name| find_command(&upper_case_arg(name)).map_or(RespReply::Nil, describe_command))
                .collect(),
        ),
        ("DOCS", _) => RespReply::Map(Vec::new()),
        ("GETKEYS", args @ [name, ..]) => getkeys(name, args)?,
        (verb, _) => {
            return Err(err_reply(format!(
                "unknown subcommand '{verb}': raftmap knows COMMAND COUNT, LIST, INFO, DOCS, GETKEYS"
            )));
        }
    })
}

/// `COMMAND GETKEYS`: replies with the keys of the command `args`, whose first word is `name`.
fn getkeys(name: &[u8], args: &[Bytes]) -> CommandResult {
    let (_, _, keys, _) =
        find_command(&upper_case_arg(name)).ok_or_else(|| err_reply("Invalid command specified"))?;
    if *keys == KeyArgPositions::None {
        return Err(err_reply("The command has no key arguments"));
    }

    let command = RedisCommand::parse(args.to_vec())
        .map_err(|_| err_reply("Invalid number of arguments specified for command"))?;
    Ok(RespReply::Array(command.keys()?.into_iter().map(RespReply::Bulk).collect()))
}

/// Describes a command as Redis does: name, arity, flags, first key, last key and the step between keys. Four empty
/// lists follow, for ACL categories, tips, key specifications and subcommands.
fn describe_command((name, arity, keys, kind): &CommandSpec) -> RespReply {
    // Redis counts the name as an argument. A negative arity means "at least this many".
    let words_min = *arity.start() as i64 + 1;
    let arity = if arity.start() == arity.end() { words_min } else { -words_min };

    let flag = match (kind, keys) {
        (_, KeyArgPositions::Counted) => Some("movablekeys"),
        (
            RedisCommandKind::Read(_)
            | RedisCommandKind::Dbsize
            | RedisCommandKind::Keys
            | RedisCommandKind::Scan,
            _,
        ) => Some("readonly"),
        (RedisCommandKind::Write(_) | RedisCommandKind::Flush, _) => Some("write"),
        _ => None,
    };

    // The positions of the first and the last key, and the step. -1 is the last argument.
    let key_positions = match keys {
        KeyArgPositions::None | KeyArgPositions::Counted => [0, 0, 0],
        KeyArgPositions::First => [1, 1, 1],
        KeyArgPositions::FirstTwo => [1, 2, 1],
        KeyArgPositions::All => [1, -1, 1],
        KeyArgPositions::Pairs => [1, -1, 2],
    };

    let flags = RespReply::Array(flag.into_iter().map(RespReply::Status).collect());
    let head = [RespReply::bulk_string(name.to_lowercase()), RespReply::Integer(arity), flags];
    let empty = std::iter::repeat_n(RespReply::Array(Vec::new()), 4);
    RespReply::Array(head.into_iter().chain(key_positions.map(RespReply::Integer)).chain(empty).collect())
}
