//! `COMMAND`: the command table, as Redis describes its own.

use bytes::Bytes;

use crate::redis::commands::{Command, KeysAt, Kind, Row, TABLE, row};
use crate::redis::reply::{Outcome, Reply, refusal};
use crate::redis::resp::upper;

pub(in crate::redis) fn command(command: &Command) -> Outcome {
    let verb = command.args.first().map_or("INFO".into(), |verb| upper(verb));
    Ok(match (verb.as_str(), command.args.get(1..).unwrap_or_default()) {
        ("COUNT", []) => Reply::count(TABLE.len()),
        ("LIST", []) => Reply::Array(TABLE.iter().map(|row| Reply::text(row.0.to_lowercase())).collect()),
        ("INFO", []) => Reply::Array(TABLE.iter().map(describe).collect()),
        ("INFO", names) if names.len() > 1_024 => {
            return Err(refusal("COMMAND INFO takes 1024 names at most"));
        }
        ("INFO", names) => {
            Reply::Array(names.iter().map(|name| row(&upper(name)).map_or(Reply::Nil, describe)).collect())
        }
        ("DOCS", _) => Reply::Map(Vec::new()),
        ("GETKEYS", words @ [name, ..]) => keys(name, words)?,
        (verb, _) => {
            return Err(refusal(format!(
                "unknown subcommand '{verb}': raftmap knows COMMAND COUNT, LIST, INFO, DOCS, GETKEYS"
            )));
        }
    })
}

fn keys(name: &[u8], words: &[Bytes]) -> Outcome {
    let (_, _, keys, _) = row(&upper(name)).ok_or_else(|| refusal("Invalid command specified"))?;
    if *keys == KeysAt::None {
        return Err(refusal("The command has no key arguments"));
    }
    let command = Command::of(words.to_vec())
        .map_err(|_| refusal("Invalid number of arguments specified for command"))?;
    Ok(Reply::Array(command.keys()?.into_iter().map(Reply::Bulk).collect()))
}

/// Name, arity, flags, first key, last key and step. ACL categories, tips, key specifications and subcommands are empty.
fn describe((name, arity, keys, kind): &Row) -> Reply {
    let least = *arity.start() as i64 + 1;
    let arity = if arity.start() == arity.end() { least } else { -least };
    let flag = match (kind, keys) {
        (_, KeysAt::Counted) => Some("movablekeys"),
        (Kind::Read(_) | Kind::Dbsize | Kind::Keys | Kind::Scan, _) => Some("readonly"),
        (Kind::Write(_) | Kind::Flush, _) => Some("write"),
        _ => None,
    };
    let places = match keys {
        KeysAt::None | KeysAt::Counted => [0, 0, 0],
        KeysAt::First => [1, 1, 1],
        KeysAt::FirstTwo => [1, 2, 1],
        KeysAt::All => [1, -1, 1],
        KeysAt::Pairs => [1, -1, 2],
    };
    let flags = Reply::Array(flag.into_iter().map(Reply::Status).collect());
    let head = [Reply::text(name.to_lowercase()), Reply::Integer(arity), flags];
    let empty = std::iter::repeat_n(Reply::Array(Vec::new()), 4);
    Reply::Array(head.into_iter().chain(places.map(Reply::Integer)).chain(empty).collect())
}
