//! The Redis commands on specific keys, such as `GET`, `SET`, `RENAME` and `EXPIRE`.
//!
//! A handler does no I/O. It works on a [`TransactionDraft`], which holds the keys that were read and collects the
//! writes of a transaction. A key that has not been read yet appears absent; the caller then reads that key, and runs
//! the handler again. Replies and error messages are those of Redis.
//!
//! All handlers follow two rules:
//!
//! - A handler that returns an error has changed nothing.
//! - A change of a TTL rewrites the value, so that the key gets a new version. `WATCH` and concurrent transactions
//!   detect changes by version, and would otherwise miss it.

use bytes::Bytes;

use super::expiry::ExpiryForm;
use crate::redis::commands::RedisCommand;
use crate::redis::draft::{NewTtl, TransactionDraft};
use crate::redis::reply::{CommandResult, ErrorReply, OK_REPLY, RespReply, err_reply, syntax_error};
use crate::redis::resp::{parse_integer_arg, upper_case_arg};

/// The largest value that any cluster allows.
const STRING_VALUE_BYTES_MAX: usize = 1 << 20;

/// `GET key`: replies with the value, or with nil.
pub(in crate::redis) fn get(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    Ok(RespReply::bulk_or_nil(draft.get(key)))
}

/// `MGET key...`: replies with the value of each key, or with nil for an absent key.
pub(in crate::redis) fn mget(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    Ok(RespReply::Array(command.args.iter().map(|key| RespReply::bulk_or_nil(draft.get(key))).collect()))
}

/// `STRLEN key`: replies with the value's length, which is 0 for an absent key.
pub(in crate::redis) fn strlen(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    Ok(RespReply::saturating_integer(draft.get(key).unwrap_or_default().len()))
}

/// `GETRANGE key first last`: replies with a part of the value. Both offsets are inclusive, and a negative offset
/// counts from the end.
pub(in crate::redis) fn getrange(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, first, last], _) = command.split_args()?;
    let first = parse_integer_arg(first)?;
    let last = parse_integer_arg(last)?;
    let value = draft.get(key).unwrap_or_default();

    let length = value.len() as i64;
    let offset = |at: i64| (if at < 0 { length + at } else { at }).clamp(0, length) as usize;
    let range = offset(first)..(offset(last) + 1).min(value.len());

    // Two negative offsets in the wrong order select nothing, even if both were clamped to the first byte.
    let is_empty = range.is_empty() || (last < first && first < 0);
    Ok(RespReply::Bulk(if is_empty { Bytes::new() } else { value.slice(range) }))
}

/// `EXISTS key...`: replies with the number of keys that exist. A repeated key counts each time.
pub(in crate::redis) fn exists(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    Ok(RespReply::saturating_integer(command.args.iter().filter_map(|key| draft.get(key)).count()))
}

/// `TYPE key`: replies with `string`, or with `none` for an absent key.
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
    /// Returns whether the condition holds for a key with the value `found`, which is `None` for an absent key.
    fn is_met(self, found: Option<Bytes>) -> bool {
        match self {
            Self::Absent => found.is_none(),
            Self::Present => found.is_some(),
            Self::Equal(value) => found.as_ref() == Some(value),
            Self::Unequal(value) => found.as_ref() != Some(value),
        }
    }
}

/// The option by which `SET` or `GETEX` decides about the key's TTL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TtlOption {
    /// `KEEPTTL`, of `SET`.
    Keep,
    /// `PERSIST`, of `GETEX`.
    Persist,
    /// `EX`, `PX`, `EXAT` or `PXAT`, whose time follows as the next argument.
    Expire(ExpiryForm),
}

/// Records `option` as the choice among mutually exclusive options. Fails if a different option was chosen before. The
/// same option may be repeated.
fn set_exclusive_option<T: PartialEq + Copy>(chosen: &mut Option<T>, option: T) -> Result<(), ErrorReply> {
    let first = *chosen.get_or_insert(option);
    if first == option { Ok(()) } else { Err(syntax_error()) }
}

/// `SET key value [NX | XX | IFEQ value | IFNE value] [GET] [KEEPTTL | expiry]`: stores a value if the condition holds.
/// Replies with `OK`, or with nil if the condition fails. With `GET`, replies with the old value in both cases.
pub(in crate::redis) fn set(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, value], options) = command.split_args()?;

    let mut options = options.iter();
    let mut condition = None;
    let mut returns_old = false;
    let mut ttl_option = None;
    let mut time = &[][..];
    while let Some(option) = options.next() {
        let mut argument = || options.next().ok_or_else(syntax_error);
        match upper_case_arg(option).as_str() {
            "NX" => set_exclusive_option(&mut condition, ValueCondition::Absent)?,
            "XX" => set_exclusive_option(&mut condition, ValueCondition::Present)?,
            "IFEQ" => set_exclusive_option(&mut condition, ValueCondition::Equal(argument()?))?,
            "IFNE" => set_exclusive_option(&mut condition, ValueCondition::Unequal(argument()?))?,
            "GET" => returns_old = true,
            "KEEPTTL" => set_exclusive_option(&mut ttl_option, TtlOption::Keep)?,
            name => {
                let form = ExpiryForm::from_option_name(name).ok_or_else(syntax_error)?;
                set_exclusive_option(&mut ttl_option, TtlOption::Expire(form))?;
                time = argument()?;
            }
        }
    }

    let ttl = match ttl_option {
        None | Some(TtlOption::Persist) => NewTtl::Forever,
        Some(TtlOption::Keep) => NewTtl::Unchanged,
        Some(TtlOption::Expire(form)) => NewTtl::For(form.parse_positive_ttl(time, command)?),
    };

    // The key is read only for `GET` or a condition, so that a plain write cannot conflict.
    let old_reply = returns_old.then(|| RespReply::bulk_or_nil(draft.get(key)));
    if let Some(condition) = condition
        && !condition.is_met(draft.get(key))
    {
        return Ok(old_reply.unwrap_or(RespReply::Nil));
    }

    draft.set(key, value.clone(), ttl);
    Ok(old_reply.unwrap_or(OK_REPLY))
}

/// `SETEX key time value` and `PSETEX`: stores a value with a TTL.
pub(in crate::redis) fn setex(
    draft: &mut TransactionDraft,
    command: &RedisCommand,
    form: ExpiryForm,
) -> CommandResult {
    let ([key, time, value], _) = command.split_args()?;
    draft.set(key, value.clone(), NewTtl::For(form.parse_positive_ttl(time, command)?));
    Ok(OK_REPLY)
}

/// `MSET key value...`: stores the values, and removes the keys' TTLs.
pub(in crate::redis) fn mset(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    for [key, value] in key_value_args(command)?.iter() {
        draft.set(key, value.clone(), NewTtl::Forever);
    }
    Ok(OK_REPLY)
}

/// `MSETNX key value...` and `SETNX`: stores the values if none of the keys exists. Replies with 1 if it did, or 0.
pub(in crate::redis) fn msetnx(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let pairs = key_value_args(command)?;
    let are_absent = pairs.iter().all(|[key, _]| draft.get(key).is_none());
    if !are_absent {
        return Ok(RespReply::Integer(0));
    }

    match pairs {
        // A single key is often a lock, whose `EXPIRE` follows. With `Unchanged`, the map charges the new key for a TTL
        // in advance, as it does a new counter. So the lock is not stored if its TTL would then be refused.
        [[key, value]] => draft.set(key, value.clone(), NewTtl::Unchanged),
        _ => _ = mset(draft, command)?,
    }

    Ok(RespReply::Integer(1))
}

/// Returns the arguments as pairs of a key and a value. Fails if their number is odd.
fn key_value_args(command: &RedisCommand) -> Result<&[[Bytes; 2]], ErrorReply> {
    if let (pairs, []) = command.args.as_chunks() { Ok(pairs) } else { Err(command.wrong_arity_error()) }
}

/// `GETSET key value`: stores a value, and replies with the old value.
pub(in crate::redis) fn getset(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let before = get(draft, command);
    mset(draft, command).and(before)
}

/// `GETDEL key`: removes a key, and replies with its value.
pub(in crate::redis) fn getdel(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    Ok(RespReply::bulk_or_nil(draft.remove(key)))
}

/// `GETEX key [PERSIST | expiry]`: replies with the value, and removes or sets the TTL if an option says so.
pub(in crate::redis) fn getex(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], options) = command.split_args()?;

    let mut options = options.iter();
    let mut ttl_option = None;
    let mut time = &[][..];
    while let Some(option) = options.next() {
        match upper_case_arg(option).as_str() {
            "PERSIST" => set_exclusive_option(&mut ttl_option, TtlOption::Persist)?,
            name => {
                let form = ExpiryForm::from_option_name(name).ok_or_else(syntax_error)?;
                set_exclusive_option(&mut ttl_option, TtlOption::Expire(form))?;
                time = options.next().ok_or_else(syntax_error)?;
            }
        }
    }

    let ttl = match ttl_option {
        None | Some(TtlOption::Keep) => return get(draft, command),
        Some(TtlOption::Persist) => {
            persist(draft, command)?;
            return get(draft, command);
        }
        Some(TtlOption::Expire(form)) => form.parse_positive_ttl(time, command),
    };

    // An absent key replies with nil even if the time is invalid.
    let Some(value) = draft.get(key) else { return Ok(RespReply::Nil) };
    draft.set(key, value.clone(), NewTtl::For(ttl?));
    Ok(RespReply::Bulk(value))
}

/// `APPEND key tail`: appends to the value, and replies with the new length.
pub(in crate::redis) fn append(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, tail], _) = command.split_args()?;
    let head = draft.get(key).unwrap_or_default();
    overwrite_range(draft, key, &head, head.len(), tail)
}

/// `SETRANGE key offset part`: overwrites a part of the value, and replies with the new length. An empty part changes
/// nothing, and does not create the key.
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

/// Stores the value `old` with `part` written over it at `offset`, and replies with the new length. A gap before
/// `offset` is filled with zeros.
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

/// Returns the signed amount that `INCR`, `DECR`, `INCRBY` or `DECRBY` adds.
pub(in crate::redis) fn parse_increment(command: &RedisCommand) -> Result<i64, ErrorReply> {
    let by = command.args.get(1).map_or(Ok(1), |by| parse_integer_arg(by))?;
    let by = if command.name.starts_with("DECR") { by.checked_neg() } else { Some(by) };
    by.ok_or_else(|| err_reply("decrement would overflow"))
}

pub(in crate::redis) fn overflow_error() -> ErrorReply {
    err_reply("increment or decrement would overflow")
}

/// `INCR`, `DECR`, `INCRBY` and `DECRBY`: adds to the key's integer, and replies with the sum. An absent key counts
/// as 0.
pub(in crate::redis) fn incrby(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    let by = parse_increment(command)?;

    let old = match draft.get(key) {
        Some(value) => parse_integer_arg(&value)?,
        None => 0,
    };
    let sum = old.checked_add(by).ok_or_else(overflow_error)?;
    draft.set(key, sum.to_string().into(), NewTtl::Unchanged);
    Ok(RespReply::Integer(sum))
}

/// `DEL key...` and `UNLINK`: removes the keys, and replies with the number that existed.
pub(in crate::redis) fn del(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    Ok(RespReply::saturating_integer(command.args.iter().filter_map(|key| draft.remove(key)).count()))
}

/// `DELEX key [IFEQ value | IFNE value]`: removes a key if the condition holds.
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

/// `DELIFEQ key value`: removes a key if it has this value.
pub(in crate::redis) fn delifeq(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key, value], _) = command.split_args()?;
    remove_if(draft, key, ValueCondition::Equal(value))
}

/// Removes `key` if it exists and meets the condition. Replies with 1 if the key was removed, or 0.
fn remove_if(draft: &mut TransactionDraft, key: &Bytes, condition: ValueCondition<'_>) -> CommandResult {
    if !condition.is_met(draft.get(key)) {
        return Ok(RespReply::Integer(0));
    }
    let existed = draft.remove(key).is_some();
    Ok(RespReply::saturating_integer(existed))
}

/// `RENAME from to`: moves a value and its TTL to another key, whose old value is lost.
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

/// `RENAMENX from to`: renames a key unless the new name is taken. Replies with 1 if it did, or 0.
pub(in crate::redis) fn renamenx(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([from, to], _) = command.split_args()?;
    let source_exists = draft.get(from).is_some();
    let target_exists = draft.get(to).is_some();
    if source_exists && target_exists {
        return Ok(RespReply::Integer(0));
    }

    rename(draft, command)?;
    Ok(RespReply::Integer(1))
}

/// `COPY from to [DB number] [REPLACE]`: copies a value and its TTL within one database. An existing key is overwritten
/// only with `REPLACE`. Replies with 1 if the value was copied, or 0.
pub(in crate::redis) fn copy(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([from, to], options) = command.split_args()?;

    let mut options = options.iter();
    let mut replaces = false;
    while let Some(option) = options.next() {
        match upper_case_arg(option).as_str() {
            "REPLACE" => replaces = true,
            "DB" => {
                let number = parse_integer_arg(options.next().ok_or_else(syntax_error)?)?;
                if number != draft.database.number as i64 {
                    return Err(err_reply("DB index is out of range: raftmap copies within one database"));
                }
            }
            _ => return Err(syntax_error()),
        }
    }

    if from == to {
        return Err(err_reply("source and destination objects are the same"));
    }

    let may_write_target = replaces || draft.get(to).is_none();
    let value = match draft.get(from) {
        Some(value) if may_write_target => value,
        _ => return Ok(RespReply::Integer(0)),
    };

    let ttl = draft.remaining_ttl(from).map_or(NewTtl::Forever, NewTtl::For);
    draft.set(to, value, ttl);
    Ok(RespReply::Integer(1))
}

/// `EXPIRE key time [NX | XX | GT | LT]` and its variants: sets a key's TTL. A time in the past removes the key.
/// Replies with 1, or with 0 if the key is absent or an option forbids the change.
///
/// `NX` requires that the key has no TTL, and `XX` that it has one. `GT` requires that the new TTL is longer than the
/// old one, and `LT` that it is shorter. A key without a TTL counts as having an infinite one.
pub(in crate::redis) fn expire(
    draft: &mut TransactionDraft,
    command: &RedisCommand,
    form: ExpiryForm,
) -> CommandResult {
    const EXPIRE_OPTION_NAMES: [&str; 4] = ["NX", "XX", "GT", "LT"];

    let ([key, time], options) = command.split_args()?;
    let options: Vec<String> = options.iter().map(|option| upper_case_arg(option)).collect();
    if let Some(other) = options.iter().find(|option| !EXPIRE_OPTION_NAMES.contains(&option.as_str())) {
        return Err(err_reply(format!("Unsupported option {other}")));
    }

    let [if_no_ttl, if_has_ttl, if_longer, if_shorter] =
        EXPIRE_OPTION_NAMES.map(|known| options.iter().any(|option| option == known));
    if if_no_ttl && (if_has_ttl || if_longer || if_shorter) {
        return Err(err_reply("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if if_longer && if_shorter {
        return Err(err_reply("GT and LT options at the same time are not compatible"));
    }

    let ttl = form.parse_ttl(time, command)?;
    let is_forbidden = match draft.remaining_ttl(key) {
        None => if_has_ttl || if_longer,
        Some(left) => if_no_ttl || (if_longer && ttl <= left) || (if_shorter && ttl >= left),
    };
    let value = match draft.get(key) {
        Some(value) if !is_forbidden => value,
        _ => return Ok(RespReply::Integer(0)),
    };

    draft.set(key, value, NewTtl::For(ttl));
    Ok(RespReply::Integer(1))
}

/// `PERSIST key`: removes a key's TTL. Replies with 1, or with 0 if the key is absent or has no TTL.
pub(in crate::redis) fn persist(draft: &mut TransactionDraft, command: &RedisCommand) -> CommandResult {
    let ([key], _) = command.split_args()?;
    let has_ttl = draft.remaining_ttl(key).is_some();
    let value = match draft.get(key) {
        Some(value) if has_ttl => value,
        _ => return Ok(RespReply::Integer(0)),
    };

    draft.set(key, value, NewTtl::Forever);
    Ok(RespReply::Integer(1))
}

/// `TTL key` and its variants: replies with the expiry in the given `form`, with -1 for a key without a TTL, or with -2
/// for an absent key.
pub(in crate::redis) fn ttl(
    draft: &mut TransactionDraft,
    command: &RedisCommand,
    form: ExpiryForm,
) -> CommandResult {
    let ([key], _) = command.split_args()?;
    Ok(match (draft.get(key), draft.remaining_ttl(key)) {
        (None, _) => RespReply::Integer(-2),
        (Some(_), None) => RespReply::Integer(-1),
        (Some(_), Some(left)) => RespReply::saturating_integer(form.ttl_in_unit(left)),
    })
}
