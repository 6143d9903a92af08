//! The commands on keys. A command that returns an error has changed nothing.
//!
//! Changing a TTL rewrites the value, so that the key gets a new version: `WATCH` and concurrent drafts detect changes by
//! version.

use bytes::Bytes;

use super::expiry::ExpiryForm;
use crate::redis::commands::RedisCommand;
use crate::redis::draft::{NewTtl, TransactionDraft};
use crate::redis::reply::{CommandResult, ErrorReply, OK_REPLY, RespReply, err_reply, syntax_error};
use crate::redis::resp::{parse_integer_arg, upper_case_arg};

/// The largest value that any cluster allows.
const STRING_VALUE_BYTES_MAX: usize = 1 << 20;

pub(in crate::redis) fn get(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    Ok(RespReply::bulk_or_nil(draft.get(key)))
}

pub(in crate::redis) fn mget(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    Ok(RespReply::Array(command.args.iter().map(|key| RespReply::bulk_or_nil(draft.get(key))).collect()))
}

pub(in crate::redis) fn strlen(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    Ok(RespReply::saturating_integer(draft.get(key).unwrap_or_default().len()))
}

pub(in crate::redis) fn getrange(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, first, last], _) = command.split_args()?;
    let first = parse_integer_arg(first)?;
    let last = parse_integer_arg(last)?;
    let value = draft.get(key).unwrap_or_default();
    let length = value.len() as i64;
    let offset = |at: i64| (if at < 0 { length + at } else { at }).clamp(0, length) as usize;
    let range = offset(first)..(offset(last) + 1).min(value.len());
    let is_empty = range.is_empty() || last < first && first < 0;
    Ok(RespReply::Bulk(if is_empty { Bytes::new() } else { value.slice(range) }))
}

pub(in crate::redis) fn exists(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    Ok(RespReply::saturating_integer(command.args.iter().filter_map(|key| draft.get(key)).count()))
}

pub(in crate::redis) fn type_of_key(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    Ok(RespReply::Status(draft.get(key).map_or("none", |_| "string")))
}

/// What a key must hold for a command to change it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ValueCondition<'a> {
    Absent,
    Present,
    Equal(&'a Bytes),
    Unequal(&'a Bytes),
}

impl ValueCondition<'_> {
    fn is_met(self, found: Option<Bytes>) -> bool {
        match self {
            Self::Absent => found.is_none(),
            Self::Present => found.is_some(),
            Self::Equal(value) => found.as_ref() == Some(value),
            Self::Unequal(value) => found.as_ref() != Some(value),
        }
    }
}

/// Accepts only one of several mutually exclusive options. The same option may be repeated.
fn set_exclusive_option<T: PartialEq + Copy>(chosen: &mut Option<T>, option: T) -> Result<(), ErrorReply> {
    if *chosen.get_or_insert(option) == option { Ok(()) } else { Err(syntax_error()) }
}

pub(in crate::redis) fn set(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, value], options) = command.split_args()?;
    let mut options = options.iter();
    let mut only = None;
    let mut returns_old = false;
    let mut unit = None;
    let mut time = &[][..];
    while let Some(option) = options.next() {
        let mut argument = || options.next().ok_or_else(syntax_error);
        match upper_case_arg(option).as_str() {
            "NX" => set_exclusive_option(&mut only, ValueCondition::Absent)?,
            "XX" => set_exclusive_option(&mut only, ValueCondition::Present)?,
            "IFEQ" => set_exclusive_option(&mut only, ValueCondition::Equal(argument()?))?,
            "IFNE" => set_exclusive_option(&mut only, ValueCondition::Unequal(argument()?))?,
            "GET" => returns_old = true,
            "KEEPTTL" => set_exclusive_option(&mut unit, None)?,
            name => {
                set_exclusive_option(
                    &mut unit,
                    Some(ExpiryForm::from_option_name(name).ok_or_else(syntax_error)?),
                )?;
                time = argument()?;
            }
        }
    }
    let ttl = match unit {
        None => NewTtl::Forever,
        Some(None) => NewTtl::Unchanged,
        Some(Some(unit)) => NewTtl::For(unit.parse_positive_ttl(time, command)?),
    };
    let old_reply = returns_old.then(|| RespReply::bulk_or_nil(draft.get(key)));
    if only.is_some_and(|only| !only.is_met(draft.get(key))) {
        return Ok(old_reply.unwrap_or(RespReply::Nil));
    }
    draft.set(key, value.clone(), ttl);
    Ok(old_reply.unwrap_or(OK_REPLY))
}

pub(in crate::redis) fn setex(
    draft: &mut TransactionDraft,
    command: &RedisCommand,
    unit: ExpiryForm,
) -> CommandResult {
    let ([key, time, value], _) = command.split_args()?;
    draft.set(key, value.clone(), NewTtl::For(unit.parse_positive_ttl(time, command)?));
    Ok(OK_REPLY)
}

pub(in crate::redis) fn mset(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    for [key, value] in key_value_args(command)?.iter() {
        draft.set(key, value.clone(), NewTtl::Forever);
    }
    Ok(OK_REPLY)
}

pub(in crate::redis) fn msetnx(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let are_absent = key_value_args(command)?.iter().all(|[key, _]| draft.get(key).is_none());
    match key_value_args(command)? {
        // A lock, whose `EXPIRE` follows. Like a new counter, it is not stored without room for its TTL.
        [[key, value]] if are_absent => draft.set(key, value.clone(), NewTtl::Unchanged),
        _ if are_absent => _ = mset(draft, command)?,
        _ => {}
    }
    Ok(RespReply::saturating_integer(are_absent))
}

fn key_value_args(command: &RedisCommand) -> Result<&[[Bytes; 2]], ErrorReply> {
    if let (pairs, []) = command.args.as_chunks() { Ok(pairs) } else { Err(command.wrong_arity_error()) }
}

pub(in crate::redis) fn getset(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let before = get(draft, command);
    mset(draft, command).and(before)
}

pub(in crate::redis) fn getdel(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    Ok(RespReply::bulk_or_nil(draft.remove(key)))
}

pub(in crate::redis) fn getex(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], options) = command.split_args()?;
    let mut options = options.iter();
    let mut unit = None;
    let mut time = &[][..];
    while let Some(option) = options.next() {
        match upper_case_arg(option).as_str() {
            "PERSIST" => set_exclusive_option(&mut unit, None)?,
            name => {
                set_exclusive_option(
                    &mut unit,
                    Some(ExpiryForm::from_option_name(name).ok_or_else(syntax_error)?),
                )?;
                time = options.next().ok_or_else(syntax_error)?;
            }
        }
    }
    let ttl = match unit {
        None => return get(draft, command),
        Some(None) => return persist(draft, command).and(get(draft, command)),
        Some(Some(unit)) => unit.parse_positive_ttl(time, command),
    };
    let Some(value) = draft.get(key) else { return Ok(RespReply::Nil) };
    draft.set(key, value.clone(), NewTtl::For(ttl?));
    Ok(RespReply::Bulk(value))
}

pub(in crate::redis) fn append(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, tail], _) = command.split_args()?;
    let head = draft.get(key).unwrap_or_default();
    overwrite_range(draft, key, &head, head.len(), tail)
}

pub(in crate::redis) fn setrange(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, offset, part], _) = command.split_args()?;
    let offset =
        usize::try_from(parse_integer_arg(offset)?).map_err(|_| err_reply("offset is out of range"))?;
    let old = draft.get(key).unwrap_or_default();
    if part.is_empty() {
        Ok(RespReply::saturating_integer(old.len()))
    } else {
        overwrite_range(draft, key, &old, offset, part)
    }
}

fn overwrite_range(
    draft: &mut TransactionDraft,
    key: &Bytes,
    old: &[u8],
    offset: usize,
    part: &[u8],
) -> CommandResult {
    let end = offset.saturating_add(part.len());
    if end > STRING_VALUE_BYTES_MAX {
        return Err(err_reply("string exceeds maximum allowed size (1 MiB)"));
    }
    let mut value = old.to_vec();
    let length = old.len().max(end);
    value.resize(length, 0);
    value[offset..end].copy_from_slice(part);
    draft.set(key, value.into(), NewTtl::Unchanged);
    Ok(RespReply::saturating_integer(length))
}

/// The signed amount that `INCR`, `DECR`, `INCRBY` or `DECRBY` adds.
pub(in crate::redis) fn parse_increment(command: &RedisCommand) -> Result<i64, ErrorReply> {
    let by = command.args.get(1).map_or(Ok(1), |by| parse_integer_arg(by))?;
    let by = if command.name.starts_with("DECR") { by.checked_neg() } else { Some(by) };
    by.ok_or_else(|| err_reply("decrement would overflow"))
}

pub(in crate::redis) fn overflow_error() -> ErrorReply {
    err_reply("increment or decrement would overflow")
}

pub(in crate::redis) fn incrby(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    let by = parse_increment(command)?;
    let sum = draft
        .get(key)
        .map_or(Ok(0), |value| parse_integer_arg(&value))?
        .checked_add(by)
        .ok_or_else(overflow_error)?;
    draft.set(key, sum.to_string().into(), NewTtl::Unchanged);
    Ok(RespReply::Integer(sum))
}

pub(in crate::redis) fn del(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    Ok(RespReply::saturating_integer(command.args.iter().filter_map(|key| draft.remove(key)).count()))
}

pub(in crate::redis) fn delex(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    match command.split_args()? {
        ([key], []) => remove_if(draft, key, ValueCondition::Present),
        ([key], [option, value]) if upper_case_arg(option) == "IFEQ" => {
            remove_if(draft, key, ValueCondition::Equal(value))
        }
        ([key], [option, value]) if upper_case_arg(option) == "IFNE" => {
            remove_if(draft, key, ValueCondition::Unequal(value))
        }
        _ => Err(syntax_error()),
    }
}

pub(in crate::redis) fn delifeq(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, value], _) = command.split_args()?;
    remove_if(draft, key, ValueCondition::Equal(value))
}

fn remove_if(draft: &mut TransactionDraft, key: &Bytes, only: ValueCondition<'_>) -> CommandResult {
    Ok(RespReply::saturating_integer(only.is_met(draft.get(key)) && draft.remove(key).is_some()))
}

pub(in crate::redis) fn rename(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([from, to], _) = command.split_args()?;
    let value = draft.get(from).ok_or_else(|| err_reply("no such key"))?;
    if from != to {
        let ttl = draft.remaining_ttl(from).map_or(NewTtl::Forever, NewTtl::For);
        draft.remove(from);
        draft.set(to, value, ttl);
    }
    Ok(OK_REPLY)
}

pub(in crate::redis) fn renamenx(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([from, to], _) = command.split_args()?;
    let is_taken = draft.get(from).and(draft.get(to)).is_some();
    if is_taken { Ok(RespReply::Integer(0)) } else { rename(draft, command).map(|_| RespReply::Integer(1)) }
}

pub(in crate::redis) fn copy(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([from, to], options) = command.split_args()?;
    let mut options = options.iter();
    let mut replaces = false;
    while let Some(option) = options.next() {
        match upper_case_arg(option).as_str() {
            "REPLACE" => replaces = true,
            "DB" if parse_integer_arg(options.next().ok_or_else(syntax_error)?)?
                == draft.database.number as i64 => {}
            "DB" => return Err(err_reply("DB index is out of range: raftmap copies within one database")),
            _ => return Err(syntax_error()),
        }
    }
    if from == to {
        return Err(err_reply("source and destination objects are the same"));
    }
    let is_free = replaces || draft.get(to).is_none();
    let value = match draft.get(from) {
        Some(value) if is_free => value,
        _ => return Ok(RespReply::Integer(0)),
    };
    let ttl = draft.remaining_ttl(from).map_or(NewTtl::Forever, NewTtl::For);
    draft.set(to, value, ttl);
    Ok(RespReply::Integer(1))
}

pub(in crate::redis) fn expire(
    draft: &mut TransactionDraft,
    command: &RedisCommand,
    unit: ExpiryForm,
) -> CommandResult {
    const EXPIRE_OPTION_NAMES: [&str; 4] = ["NX", "XX", "GT", "LT"];
    let ([key, time], options) = command.split_args()?;
    let options: Vec<String> = options.iter().map(|option| upper_case_arg(option)).collect();
    if let Some(other) = options.iter().find(|option| !EXPIRE_OPTION_NAMES.contains(&option.as_str())) {
        return Err(err_reply(format!("Unsupported option {other}")));
    }
    let [if_none, if_any, if_longer, if_shorter] =
        EXPIRE_OPTION_NAMES.map(|known| options.iter().any(|option| option == known));
    if if_none && (if_any || if_longer || if_shorter) {
        return Err(err_reply("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if if_longer && if_shorter {
        return Err(err_reply("GT and LT options at the same time are not compatible"));
    }
    let ttl = unit.parse_ttl(time, command)?;
    let stays = match draft.remaining_ttl(key) {
        None => if_any || if_longer,
        Some(left) => if_none || if_longer && ttl <= left || if_shorter && ttl >= left,
    };
    let value = match draft.get(key) {
        Some(value) if !stays => value,
        _ => return Ok(RespReply::Integer(0)),
    };
    draft.set(key, value, NewTtl::For(ttl));
    Ok(RespReply::Integer(1))
}

pub(in crate::redis) fn persist(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    let Some(value) = draft.remaining_ttl(key).and(draft.get(key)) else { return Ok(RespReply::Integer(0)) };
    draft.set(key, value, NewTtl::Forever);
    Ok(RespReply::Integer(1))
}

pub(in crate::redis) fn ttl(
    draft: &mut TransactionDraft,
    command: &RedisCommand,
    unit: ExpiryForm,
) -> CommandResult {
    let ([key], _) = command.split_args()?;
    Ok(match (draft.get(key), draft.remaining_ttl(key)) {
        (None, _) => RespReply::Integer(-2),
        (Some(_), None) => RespReply::Integer(-1),
        (Some(_), Some(left)) => RespReply::saturating_integer(unit.ttl_in_unit(left)),
    })
}
