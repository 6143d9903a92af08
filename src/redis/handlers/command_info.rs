//! `COMMAND`: the command table, as Redis describes its own.

use bytes::Bytes;

use crate::redis::commands::{COMMAND_TABLE, Command, CommandKind, CommandSpec, KeysAt, find_command};
use crate::redis::reply::{CommandResult, Reply, err_reply};
use crate::redis::resp::upper_case_arg;

pub(in crate::redis) fn command(command: &Command) -> CommandResult {
    let verb = command.args.first().map_or("INFO".into(), |verb| upper_case_arg(verb));
    Ok(match (verb.as_str(), command.args.get(1..).unwrap_or_default()) {
        ("COUNT", []) => Reply::count(COMMAND_TABLE.len()),
        ("LIST", []) => {
            Reply::Array(COMMAND_TABLE.iter().map(|row| Reply::text(row.0.to_lowercase())).collect())
        }
        ("INFO", []) => Reply::Array(COMMAND_TABLE.iter().map(describe_command).collect()),
        ("INFO", names) if names.len() > 1_024 => {
            return Err(err_reply("COMMAND INFO takes 1024 names at most"));
        }
        ("INFO", names) => Reply::Array(
            names
                .iter()
                .map(|name| find_command(&upper_case_arg(name)).map_or(Reply::Nil, describe_command))
                .collect(),
        ),
        ("DOCS", _) => Reply::Map(Vec::new()),
        ("GETKEYS", args @ [name, ..]) => getkeys(name, args)?,
        (verb, _) => {
            return Err(err_reply(format!(
                "unknown subcommand '{verb}': raftmap knows COMMAND COUNT, LIST, INFO, DOCS, GETKEYS"
            )));
        }
    })
}

fn getkeys(name: &[u8], args: &[Bytes]) -> CommandResult {
    let (_, _, keys, _) =
        find_command(&upper_case_arg(name)).ok_or_else(|| err_reply("Invalid command specified"))?;
    if *keys == KeysAt::None {
        return Err(err_reply("The command has no key arguments"));
    }
    let command = Command::parse(args.to_vec())
        .map_err(|_| err_reply("Invalid number of arguments specified for command"))?;
    Ok(Reply::Array(command.keys()?.into_iter().map(Reply::Bulk).collect()))
}

/// Name, arity, flags, first key, last key and step. ACL categories, tips, key specifications and subcommands are empty.
fn describe_command((name, arity, keys, kind): &CommandSpec) -> Reply {
    let least = *arity.start() as i64 + 1;
    let arity = if arity.start() == arity.end() { least } else { -least };
    let flag = match (kind, keys) {
        (_, KeysAt::Counted) => Some("movablekeys"),
        (CommandKind::Read(_) | CommandKind::Dbsize | CommandKind::Keys | CommandKind::Scan, _) => {
            Some("readonly")
        }
        (CommandKind::Write(_) | CommandKind::Flush, _) => Some("write"),
        _ => None,
    };
    let limiter = match keys {
        KeysAt::None | KeysAt::Counted => [0, 0, 0],
        KeysAt::First => [1, 1, 1],
        KeysAt::FirstTwo => [1, 2, 1],
        KeysAt::All => [1, -1, 1],
        KeysAt::Pairs => [1, -1, 2],
    };
    let flags = Reply::Array(flag.into_iter().map(Reply::Status).collect());
    let head = [Reply::text(name.to_lowercase()), Reply::Integer(arity), flags];
    let empty = std::iter::repeat_n(Reply::Array(Vec::new()), 4);
    Reply::Array(head.into_iter().chain(limiter.map(Reply::Integer)).chain(empty).collect())
}
