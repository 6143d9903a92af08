//! The commands on keys. A command that returns an error has changed nothing.
//!
//! Changing a TTL rewrites the value, so that the key gets a new version: `WATCH` and concurrent drafts detect changes by
//! version.

use bytes::Bytes;

use super::expiry::ExpiryUnit;
use crate::redis::commands::Command;
use crate::redis::draft::{Draft, NewTtl};
use crate::redis::reply::{CommandResult, ErrorReply, OK, Reply, refusal, syntax};
use crate::redis::resp::{number, upper};

/// The largest value that any cluster allows.
const VALUE_MAX: usize = 1 << 20;

pub(in crate::redis) fn get(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key], _) = command.first()?;
    Ok(Reply::value(draft.get(key)))
}

pub(in crate::redis) fn mget(draft: &mut Draft, command: &Command) -> CommandResult {
    Ok(Reply::Array(command.args.iter().map(|key| Reply::value(draft.get(key))).collect()))
}

pub(in crate::redis) fn strlen(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key], _) = command.first()?;
    Ok(Reply::count(draft.get(key).unwrap_or_default().len()))
}

pub(in crate::redis) fn getrange(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key, first, last], _) = command.first()?;
    let (first, last, value) = (number(first)?, number(last)?, draft.get(key).unwrap_or_default());
    let length = value.len() as i64;
    let offset = |at: i64| (if at < 0 { length + at } else { at }).clamp(0, length) as usize;
    let range = offset(first)..(offset(last) + 1).min(value.len());
    let is_empty = range.is_empty() || last < first && first < 0;
    Ok(Reply::Bulk(if is_empty { Bytes::new() } else { value.slice(range) }))
}

pub(in crate::redis) fn exists(draft: &mut Draft, command: &Command) -> CommandResult {
    Ok(Reply::count(command.args.iter().filter_map(|key| draft.get(key)).count()))
}

pub(in crate::redis) fn kind(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key], _) = command.first()?;
    Ok(Reply::Status(draft.get(key).map_or("none", |_| "string")))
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
fn choose<T: PartialEq + Copy>(chosen: &mut Option<T>, option: T) -> Result<(), ErrorReply> {
    if *chosen.get_or_insert(option) == option { Ok(()) } else { Err(syntax()) }
}

pub(in crate::redis) fn set(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key, value], options) = command.first()?;
    let (mut options, mut only, mut returns_old) = (options.iter(), None, false);
    let (mut unit, mut time) = (None, &[][..]);
    while let Some(option) = options.next() {
        let mut argument = || options.next().ok_or_else(syntax);
        match upper(option).as_str() {
            "NX" => choose(&mut only, ValueCondition::Absent)?,
            "XX" => choose(&mut only, ValueCondition::Present)?,
            "IFEQ" => choose(&mut only, ValueCondition::Equal(argument()?))?,
            "IFNE" => choose(&mut only, ValueCondition::Unequal(argument()?))?,
            "GET" => returns_old = true,
            "KEEPTTL" => choose(&mut unit, None)?,
            name => {
                choose(&mut unit, Some(ExpiryUnit::named(name).ok_or_else(syntax)?))?;
                time = argument()?;
            }
        }
    }
    let ttl = match unit {
        None => NewTtl::Forever,
        Some(None) => NewTtl::Unchanged,
        Some(Some(unit)) => NewTtl::For(unit.positive(time, command)?),
    };
    let old_reply = returns_old.then(|| Reply::value(draft.get(key)));
    if only.is_some_and(|only| !only.is_met(draft.get(key))) {
        return Ok(old_reply.unwrap_or(Reply::Nil));
    }
    draft.set(key, value.clone(), ttl);
    Ok(old_reply.unwrap_or(OK))
}

pub(in crate::redis) fn setex(draft: &mut Draft, command: &Command, unit: ExpiryUnit) -> CommandResult {
    let ([key, time, value], _) = command.first()?;
    draft.set(key, value.clone(), NewTtl::For(unit.positive(time, command)?));
    Ok(OK)
}

pub(in crate::redis) fn mset(draft: &mut Draft, command: &Command) -> CommandResult {
    pairs(command)?.iter().for_each(|[key, value]| draft.set(key, value.clone(), NewTtl::Forever));
    Ok(OK)
}

pub(in crate::redis) fn msetnx(draft: &mut Draft, command: &Command) -> CommandResult {
    let are_absent = pairs(command)?.iter().all(|[key, _]| draft.get(key).is_none());
    if are_absent {
        mset(draft, command)?;
    }
    Ok(Reply::count(are_absent))
}

fn pairs(command: &Command) -> Result<&[[Bytes; 2]], ErrorReply> {
    if let (pairs, []) = command.args.as_chunks() { Ok(pairs) } else { Err(command.miscounted()) }
}

pub(in crate::redis) fn getset(draft: &mut Draft, command: &Command) -> CommandResult {
    let before = get(draft, command);
    mset(draft, command).and(before)
}

pub(in crate::redis) fn getdel(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key], _) = command.first()?;
    Ok(Reply::value(draft.remove(key)))
}

pub(in crate::redis) fn getex(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key], options) = command.first()?;
    let (mut options, mut unit, mut time) = (options.iter(), None, &[][..]);
    while let Some(option) = options.next() {
        match upper(option).as_str() {
            "PERSIST" => choose(&mut unit, None)?,
            name => {
                choose(&mut unit, Some(ExpiryUnit::named(name).ok_or_else(syntax)?))?;
                time = options.next().ok_or_else(syntax)?;
            }
        }
    }
    let ttl = match unit {
        None => return get(draft, command),
        Some(None) => return persist(draft, command).and(get(draft, command)),
        Some(Some(unit)) => unit.positive(time, command),
    };
    let Some(value) = draft.get(key) else { return Ok(Reply::Nil) };
    draft.set(key, value.clone(), NewTtl::For(ttl?));
    Ok(Reply::Bulk(value))
}

pub(in crate::redis) fn append(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key, tail], _) = command.first()?;
    let head = draft.get(key).unwrap_or_default();
    overwrite(draft, key, &head, head.len(), tail)
}

pub(in crate::redis) fn setrange(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key, offset, part], _) = command.first()?;
    let offset = usize::try_from(number(offset)?).map_err(|_| refusal("offset is out of range"))?;
    let old = draft.get(key).unwrap_or_default();
    if part.is_empty() { Ok(Reply::count(old.len())) } else { overwrite(draft, key, &old, offset, part) }
}

fn overwrite(draft: &mut Draft, key: &Bytes, old: &[u8], offset: usize, part: &[u8]) -> CommandResult {
    let end = offset.saturating_add(part.len());
    if end > VALUE_MAX {
        return Err(refusal("string exceeds maximum allowed size (1 MiB)"));
    }
    let (mut value, length) = (old.to_vec(), old.len().max(end));
    value.resize(length, 0);
    value[offset..end].copy_from_slice(part);
    draft.set(key, value.into(), NewTtl::Unchanged);
    Ok(Reply::count(length))
}

/// The signed amount that `INCR`, `DECR`, `INCRBY` or `DECRBY` adds.
pub(in crate::redis) fn increment(command: &Command) -> Result<i64, ErrorReply> {
    let by = command.args.get(1).map_or(Ok(1), |by| number(by))?;
    let by = if command.name.starts_with("DECR") { by.checked_neg() } else { Some(by) };
    by.ok_or_else(|| refusal("decrement would overflow"))
}

pub(in crate::redis) fn overflow() -> ErrorReply {
    refusal("increment or decrement would overflow")
}

pub(in crate::redis) fn add(draft: &mut Draft, command: &Command) -> CommandResult {
    let (([key], _), by) = (command.first()?, increment(command)?);
    let sum = draft.get(key).map_or(Ok(0), |value| number(&value))?.checked_add(by).ok_or_else(overflow)?;
    draft.set(key, sum.to_string().into(), NewTtl::Unchanged);
    Ok(Reply::Integer(sum))
}

pub(in crate::redis) fn del(draft: &mut Draft, command: &Command) -> CommandResult {
    Ok(Reply::count(command.args.iter().filter_map(|key| draft.remove(key)).count()))
}

pub(in crate::redis) fn delex(draft: &mut Draft, command: &Command) -> CommandResult {
    match command.first()? {
        ([key], []) => remove_if(draft, key, ValueCondition::Present),
        ([key], [option, value]) if upper(option) == "IFEQ" => {
            remove_if(draft, key, ValueCondition::Equal(value))
        }
        ([key], [option, value]) if upper(option) == "IFNE" => {
            remove_if(draft, key, ValueCondition::Unequal(value))
        }
        _ => Err(syntax()),
    }
}

pub(in crate::redis) fn delifeq(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key, value], _) = command.first()?;
    remove_if(draft, key, ValueCondition::Equal(value))
}

fn remove_if(draft: &mut Draft, key: &Bytes, only: ValueCondition<'_>) -> CommandResult {
    Ok(Reply::count(only.is_met(draft.get(key)) && draft.remove(key).is_some()))
}

pub(in crate::redis) fn rename(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([from, to], _) = command.first()?;
    let value = draft.get(from).ok_or_else(|| refusal("no such key"))?;
    if from != to {
        let ttl = draft.left(from).map_or(NewTtl::Forever, NewTtl::For);
        draft.remove(from);
        draft.set(to, value, ttl);
    }
    Ok(OK)
}

pub(in crate::redis) fn renamenx(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([from, to], _) = command.first()?;
    let is_taken = draft.get(from).and(draft.get(to)).is_some();
    if is_taken { Ok(Reply::Integer(0)) } else { rename(draft, command).map(|_| Reply::Integer(1)) }
}

pub(in crate::redis) fn copy(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([from, to], options) = command.first()?;
    let (mut options, mut replaces) = (options.iter(), false);
    while let Some(option) = options.next() {
        match upper(option).as_str() {
            "REPLACE" => replaces = true,
            "DB" if number(options.next().ok_or_else(syntax)?)? == draft.database.number as i64 => {}
            "DB" => return Err(refusal("DB index is out of range: raftmap copies within one database")),
            _ => return Err(syntax()),
        }
    }
    if from == to {
        return Err(refusal("source and destination objects are the same"));
    }
    let is_free = replaces || draft.get(to).is_none();
    let Some(value) = draft.get(from).filter(|_| is_free) else { return Ok(Reply::Integer(0)) };
    let ttl = draft.left(from).map_or(NewTtl::Forever, NewTtl::For);
    draft.set(to, value, ttl);
    Ok(Reply::Integer(1))
}

pub(in crate::redis) fn expire(draft: &mut Draft, command: &Command, unit: ExpiryUnit) -> CommandResult {
    const OPTIONS: [&str; 4] = ["NX", "XX", "GT", "LT"];
    let ([key, time], options) = command.first()?;
    let options: Vec<String> = options.iter().map(|option| upper(option)).collect();
    if let Some(other) = options.iter().find(|option| !OPTIONS.contains(&option.as_str())) {
        return Err(refusal(format!("Unsupported option {other}")));
    }
    let [if_none, if_any, if_longer, if_shorter] =
        OPTIONS.map(|known| options.iter().any(|option| option == known));
    if if_none && (if_any || if_longer || if_shorter) {
        return Err(refusal("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if if_longer && if_shorter {
        return Err(refusal("GT and LT options at the same time are not compatible"));
    }
    let ttl = unit.until(time, command)?;
    let stays = match draft.left(key) {
        None => if_any || if_longer,
        Some(left) => if_none || if_longer && ttl <= left || if_shorter && ttl >= left,
    };
    let Some(value) = draft.get(key).filter(|_| !stays) else { return Ok(Reply::Integer(0)) };
    draft.set(key, value, NewTtl::For(ttl));
    Ok(Reply::Integer(1))
}

pub(in crate::redis) fn persist(draft: &mut Draft, command: &Command) -> CommandResult {
    let ([key], _) = command.first()?;
    let Some(value) = draft.left(key).and(draft.get(key)) else { return Ok(Reply::Integer(0)) };
    draft.set(key, value, NewTtl::Forever);
    Ok(Reply::Integer(1))
}

pub(in crate::redis) fn ttl(draft: &mut Draft, command: &Command, unit: ExpiryUnit) -> CommandResult {
    let ([key], _) = command.first()?;
    Ok(match (draft.get(key), draft.left(key)) {
        (None, _) => Reply::Integer(-2),
        (Some(_), None) => Reply::Integer(-1),
        (Some(_), Some(left)) => Reply::count(unit.express(left)),
    })
}
