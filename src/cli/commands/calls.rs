//! The subcommands that make a single call on the map: `put`, `append`, `add`, `touch`, `get`, `delete` and `cas`.
//!
//! Each connects to the cluster (or opens the local map in `--dir`), makes its call through [`call_once`], and prints
//! the result. A write opens a [session](raftmap::kv::SessionId). The cluster keeps only a limited number of sessions,
//! so a command closes its session before it exits.
//!
//! Scripts rely on the exit code to learn whether a write has happened. A failure after the write, in closing the
//! session or in printing, therefore never changes the exit code.

use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::time::{Duration, Instant};

use raftmap::results::Compared;
use raftmap::settings::Reads;
use raftmap::{Clerk, Keys};
use serde_json::json;

use crate::cli::args::duration;
use crate::cli::args::map::{MapArgs, MapUse};
use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::{self, OutputStyle};

/// Timeout for closing a session. A session that is not closed expires.
const SESSION_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The largest value that any cluster's limits allow: 1 MiB.
const STDIN_VALUE_BYTES_MAX: u64 = 1 << 20;

/// A client for one command, and the command's deadline.
struct OneShotClient {
    clerk: Clerk,
    /// The time at which the command's `--timeout` runs out.
    end: Instant,
}

impl OneShotClient {
    async fn open(cluster: &MapArgs, map_use: MapUse) -> Result<Self, CliFailure> {
        let end = Instant::now() + cluster.timeout;
        Ok(Self { clerk: cluster.open(map_use).await?, end })
    }

    fn time_left(&self) -> Duration {
        self.end.saturating_duration_since(Instant::now())
    }

    /// Tries to close the session, so that short-lived commands do not fill the cluster's table of sessions.
    async fn close(self) {
        let timeout = self.time_left().min(SESSION_CLOSE_TIMEOUT);
        if !timeout.is_zero() {
            // If closing times out, the session expires.
            let _expires =
                tokio::time::timeout(timeout, self.clerk.with_deadline(timeout).close_session()).await;
        }
    }
}

/// Connects, makes the call that `make` returns, and closes the session. Returns the call's result, whether or not the
/// session could be closed.
pub(in crate::cli) async fn call_once<T, F>(
    cluster: &MapArgs,
    map_use: MapUse,
    make: impl FnOnce(Clerk) -> F,
) -> Result<T, CliFailure>
where
    F: Future<Output = raftmap::Result<T>>,
{
    let client = OneShotClient::open(cluster, map_use).await?;
    let result = make(client.clerk.clone()).await;
    client.close().await;
    Ok(result?)
}

/// Returns `exit` for an operation that has already taken effect. If `printed` is an error, the user gets a note, but
/// the exit code still tells the operation's outcome.
pub(in crate::cli) fn exit_after_effect(printed: std::io::Result<()>, exit: CliExitCode) -> CliCommandResult {
    if let Err(error) = printed {
        output::print_note(&format!("raftmap: done, but the result cannot be printed: {error}"));
    }
    Ok(exit)
}

/// Returns the stored key of a typed map that `key` names in the form of an error, such as `users/300`.
async fn typed_key(clerk: &Clerk, key: &[u8]) -> Option<Vec<u8>> {
    raftmap::typed::stored_key(clerk, str::from_utf8(key).ok()?).await
}

fn key_bytes(key: OsString) -> Vec<u8> {
    key.into_vec()
}

/// The value of a write, in one of its forms.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct ValueArgs {
    /// The value: any bytes; `-` reads it from standard input
    #[arg(value_name = "VALUE")]
    typed: Option<OsString>,
    /// The value taken literally, even if it is `-` or begins with `-`; use this in scripts
    #[arg(long = "value", value_name = "VALUE", allow_hyphen_values = true)]
    exact: Option<OsString>,
}

impl ValueArgs {
    /// Returns the value, which is read from stdin if the positional argument is `-`.
    fn bytes(self) -> Result<Vec<u8>, CliFailure> {
        match (self.exact, self.typed) {
            (Some(exact), _) => Ok(exact.into_vec()),
            (None, Some(typed)) if typed != "-" => Ok(typed.into_vec()),
            (None, _) => read_stdin(),
        }
    }
}

/// Reads a value from stdin, and refuses one that no cluster would accept.
fn read_stdin() -> Result<Vec<u8>, CliFailure> {
    // Read one byte beyond the limit, to tell a value at the limit from a longer one.
    let mut bytes = Vec::new();
    let read = std::io::stdin().lock().take(STDIN_VALUE_BYTES_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| {
        CliFailure::not_done(format!("cannot read the value from standard input: {error}"))
    })?;

    if bytes.len() as u64 > STDIN_VALUE_BYTES_MAX {
        return Err(CliFailure::not_done(format!(
            "standard input holds more than {STDIN_VALUE_BYTES_MAX} bytes, the maximum size of a value"
        )));
    }
    Ok(bytes)
}

/// Store a value under a key, and print the key's new version.
#[derive(Debug, clap::Args)]
#[command(override_usage = "\
raftmap put [OPTIONS] <KEY> <VALUE>
       raftmap put [OPTIONS] --value <VALUE> -- <KEY>")]
#[command(after_help = "\
Examples:
  raftmap put color green
  raftmap put picture - < picture.png
  raftmap put session/ada here --for 30m      expires after 30 minutes
  raftmap put --value \"$value\" -- \"$key\"      in scripts: safe for any key and value, even `-`")]
pub(crate) struct PutArgs {
    /// The key: any bytes, not empty
    key: OsString,
    #[command(flatten)]
    value: ValueArgs,
    /// TTL: the key expires after this long. Default: never
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse_positive_duration)]
    ttl: Option<Duration>,
    #[command(flatten)]
    cluster: MapArgs,
}

impl PutArgs {
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let key = key_bytes(self.key);
        let value = self.value.bytes()?;
        let ttl = self.ttl;

        let version = call_once(&self.cluster, MapUse::Write, |clerk| async move {
            match ttl {
                Some(ttl) => clerk.put_for(&key, &value, ttl).await,
                None => clerk.put(&key, &value).await,
            }
        });
        let version = version.await?;
        exit_after_effect(print_key_version(style, version), CliExitCode::Done)
    }
}

/// Append to a key's value, and print the key's new version.
#[derive(Debug, clap::Args)]
#[command(override_usage = "\
raftmap append [OPTIONS] <KEY> <VALUE>
       raftmap append [OPTIONS] --value <VALUE> -- <KEY>")]
#[command(after_help = "\
Examples:
  raftmap append journal 'one more line'
  raftmap append --value \"$value\" -- \"$key\"      in scripts: safe for any key and value, even `-`")]
pub(crate) struct AppendArgs {
    /// The key: any bytes, not empty; created if it is absent
    key: OsString,
    #[command(flatten)]
    value: ValueArgs,
    #[command(flatten)]
    cluster: MapArgs,
}

impl AppendArgs {
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let key = key_bytes(self.key);
        let value = self.value.bytes()?;

        let version =
            call_once(&self.cluster, MapUse::Write, |clerk| async move { clerk.append(&key, &value).await })
                .await?;
        exit_after_effect(print_key_version(style, version), CliExitCode::Done)
    }
}

/// Add to the decimal number that a key holds, and print the sum; an absent key counts as 0.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The addition is applied exactly once, even if the request has to be retried.

Examples:
  raftmap add visits
  raftmap add stock -3")]
pub(crate) struct AddArgs {
    /// The key: any bytes, not empty
    key: OsString,
    /// The integer to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    #[command(flatten)]
    cluster: MapArgs,
}

impl AddArgs {
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let key = key_bytes(self.key);
        let by = self.by;

        // The inner result holds the reason for which the map refused the addition, such as a value that is no number.
        let sum = call_once(&self.cluster, MapUse::Write, |clerk| async move {
            match clerk.add(&key, by).await {
                Err(raftmap::Error::Undone(undone)) => Ok(Err(undone.why)),
                other => other.map(Ok),
            }
        });
        let sum = sum.await?.map_err(|why| CliFailure::not_done(format!("nothing was added: {why}")))?;

        exit_after_effect(style.print(|| sum.to_string(), || json!({ "sum": sum })), CliExitCode::Done)
    }
}

/// Set or renew a key's TTL; exit code 1 if the key is absent.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: raftmap touch session/ada --for 30m")]
pub(crate) struct TouchTtlArgs {
    /// The key
    key: OsString,
    /// The new TTL, counted from now
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse_positive_duration)]
    ttl: Duration,
    #[command(flatten)]
    cluster: MapArgs,
}

impl TouchTtlArgs {
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let key = key_bytes(self.key);
        let ttl = self.ttl;

        let existed =
            call_once(&self.cluster, MapUse::Write, |clerk| async move { clerk.touch(&key, ttl).await })
                .await?;

        let message = || if existed { "touched" } else { "was absent" }.to_owned();
        let printed = style.print(message, || json!({ "existed": existed }));
        exit_after_effect(printed, if existed { CliExitCode::Done } else { CliExitCode::No })
    }
}

fn print_key_version(style: OutputStyle, version: u64) -> std::io::Result<()> {
    style.print(|| format!("version {version}"), || json!({ "version": version }))
}

/// Print the value of a key alone, byte for byte; exit code 1 if it is absent.
#[derive(Debug, clap::Args)]
#[command(after_help = "With --json: key, found, version, and value (value_base64 if it is not UTF-8).\n\
                        A terminal shows control characters and bytes that are not UTF-8 as escapes.\n\
                        Example: raftmap get color")]
pub(crate) struct GetArgs {
    /// The key
    key: OsString,
    /// Read from the nearest node: the value may be stale, but no leader is needed
    #[arg(long)]
    stale: bool,
    /// Read consistency: `newest` (linearizable); `own` (no older than --seen); `within=DURATION` (bounded staleness); or `any`
    /// (same as --stale)
    #[arg(long, default_value = "newest", value_parser = parse_read_consistency, conflicts_with = "stale")]
    reads: Reads,
    /// A version printed by an earlier command: read nothing older, and exit with 2 if the map never had it
    #[arg(long, value_name = "VERSION", default_value_t = 0, hide_default_value = true)]
    seen: u64,
    #[command(flatten)]
    cluster: MapArgs,
}

/// Parses the value of `--reads`.
fn parse_read_consistency(text: &str) -> Result<Reads, String> {
    if let Some(age) = text.strip_prefix("within=") {
        return duration::parse_duration(age).map(Reads::Within);
    }

    match text {
        "newest" => Ok(Reads::Newest),
        "own" => Ok(Reads::Own),
        "any" => Ok(Reads::Any),
        _ => Err("write newest, own, within=1s or any".into()),
    }
}

impl GetArgs {
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let mut key = key_bytes(self.key);
        let mut reads = if self.stale { Reads::Any } else { self.reads };
        if reads == Reads::Any && self.seen > 0 {
            // This needs no leader either, if the nearest node has that version.
            reads = Reads::Own;
        }

        let wanted = key.clone();
        let found = call_once(&self.cluster, MapUse::Read, |clerk| async move {
            clerk.saw(self.seen);
            let clerk = clerk.with_reads(reads);
            let mut found = clerk.get(&wanted).await?;
            let mut stored = None;
            if found.is_none()
                && let Some(typed) = typed_key(&clerk, &wanted).await
            {
                found = clerk.get(&typed).await?;
                stored = Some(typed);
            }
            Ok((found, stored, clerk.seen()))
        });
        let (found, stored, newest) = found.await?;

        if let (Some(stored), Some(_)) = (stored, &found) {
            key = stored;
            output::print_note(&format!(
                "raftmap: this key of a typed map is stored as {}: write it with `raftmap transact`, because `put` would add \
                 another key",
                serde_json::Value::from(output::json_object_with_key(&key))
            ));
        }

        // The client lowers its index only once the leader has shown that the log ends before it. An index of 0 comes
        // from a server that reports none.
        if (1..self.seen).contains(&newest) {
            return Err(CliFailure::usage(format!(
                "--seen {} is beyond the end of this map's log, at {newest}: give a version that a command has printed for this \
                 map, or leave --seen out",
                self.seen
            )));
        }

        match (style, &found) {
            (OutputStyle::Human, Some(found)) => output::print_bytes(&found.value)?,
            (OutputStyle::Human, None) => {
                output::print_note(&format!("raftmap: `{}` is absent", output::escape_for_terminal(&key)))
            }
            (OutputStyle::Json, found) => {
                let mut object = output::json_object_with_key(&key);
                object.insert("found".into(), found.is_some().into());
                object.insert("version".into(), found.as_ref().map_or(0, |found| found.version).into());
                if let Some(found) = found {
                    output::insert_bytes_field(&mut object, "value", &found.value);
                }
                output::print_line(&serde_json::Value::from(object).to_string())?;
            }
        }
        Ok(if found.is_some() { CliExitCode::Done } else { CliExitCode::No })
    }
}

/// Remove a key; exit code 1 if it was absent already.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: raftmap delete color")]
#[command(group = clap::ArgGroup::new("what").required(true))]
pub(crate) struct DeleteArgs {
    /// The key
    #[arg(group = "what")]
    key: Option<OsString>,
    /// Delete all keys with this prefix, in transactions of 1,024 keys; --timeout applies to each
    #[arg(long, value_name = "PREFIX", group = "what", allow_hyphen_values = true)]
    prefix: Option<OsString>,
    /// Delete every key in the map, in the same way as --prefix
    #[arg(long, group = "what")]
    all: bool,
    #[command(flatten)]
    cluster: MapArgs,
}

impl DeleteArgs {
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let Some(key) = self.key.map(key_bytes) else {
            let prefix = self.prefix.map(key_bytes).unwrap_or_default();

            // An unset shell variable makes an empty prefix, which must not delete every key by accident.
            if prefix.is_empty() && !self.all {
                return Err(CliFailure::usage(
                    "the prefix is empty, which would remove every key: if that is meant, say --all",
                ));
            }
            return delete_keys_with_prefix(&self.cluster, &prefix, style).await;
        };

        let existed = call_once(&self.cluster, MapUse::Write, |clerk| async move {
            if clerk.delete(&key).await? {
                return Ok(true);
            }
            match typed_key(&clerk, &key).await {
                Some(typed) => clerk.delete(typed).await,
                None => Ok(false),
            }
        });
        let existed = existed.await?;

        let message = || if existed { "deleted" } else { "was absent" }.to_owned();
        let printed = style.print(message, || json!({ "existed": existed }));
        exit_after_effect(printed, if existed { CliExitCode::Done } else { CliExitCode::No })
    }
}

/// Deletes all keys with `prefix`. This takes many transactions, so a failure may leave only some of the keys deleted.
async fn delete_keys_with_prefix(cluster: &MapArgs, prefix: &[u8], style: OutputStyle) -> CliCommandResult {
    let clerk = cluster.open(MapUse::Write).await?;
    let mut deleted = 0;
    let result = clerk.delete_all_counting(Keys::prefix(prefix), &mut deleted).await;
    let _expires = clerk.with_deadline(SESSION_CLOSE_TIMEOUT).close_session().await;

    // Exit code 4 promises that nothing has changed, so a partial deletion exits with 3.
    result.map_err(|error| match error {
        raftmap::Error::Unknown(_) | raftmap::Error::SessionExpired => CliFailure::new(
            CliExitCode::Unknown,
            "no answer came in time: some keys may be gone, run it again for the rest",
        ),
        error if deleted > 0 => CliFailure::from(error)
            .append_message(&format!("{deleted} keys are gone, the rest are not"))
            .with_exit(CliExitCode::Unknown),
        error => error.into(),
    })?;

    let printed = style.print(|| format!("{deleted} keys deleted"), || json!({ "deleted": deleted }));
    exit_after_effect(printed, if deleted > 0 { CliExitCode::Done } else { CliExitCode::No })
}

/// Store a value if the key still has this version; exit code 1 if it has another one.
#[derive(Debug, clap::Args)]
#[command(override_usage = "\
raftmap cas [OPTIONS] <KEY> <VERSION> <VALUE>
       raftmap cas [OPTIONS] --value <VALUE> -- <KEY> <VERSION>")]
#[command(after_help = "\
Examples:
  raftmap cas lock 0 mine      only if `lock` is absent
  raftmap cas --value \"$value\" -- \"$key\" \"$version\"      in scripts: safe for any value, even `-`")]
pub(crate) struct CasArgs {
    /// The key
    key: OsString,
    /// The version to replace, as `put`, `append` or `get --json` printed it; 0: only if the key is absent
    version: u64,
    #[command(flatten)]
    value: ValueArgs,
    #[command(flatten)]
    cluster: MapArgs,
}

impl CasArgs {
    pub(crate) async fn run(self, style: OutputStyle) -> CliCommandResult {
        let key = key_bytes(self.key);
        let version = self.version;
        let value = self.value.bytes()?;

        let compared = call_once(&self.cluster, MapUse::Write, |clerk| async move {
            clerk.compare_and_put(&key, version, &value).await
        });

        match compared.await? {
            Compared::Swapped { version } => {
                let json = || json!({ "swapped": true, "version": version });
                exit_after_effect(style.print(|| format!("version {version}"), json), CliExitCode::Done)
            }
            Compared::Mismatch { current } => {
                let message = || format!("not stored: the version is {current}, not {version}");
                exit_after_effect(
                    style.print(message, || json!({ "swapped": false, "current": current })),
                    CliExitCode::No,
                )
            }
        }
    }
}
