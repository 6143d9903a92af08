//! Single calls on the map: `put`, `append`, `add`, `touch`, `get`, `delete`, `cas`, `scan`.

use std::ffi::OsString;
use std::io::Read;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use raftmap::net::identity::{self, Rights};
use raftmap::{Address, Clerk, ClusterUuid, Compared, ConnectOptions, Keys, Reads, admin};
use serde_json::json;

use super::export;
use crate::cli::args::address::one_family;
use crate::cli::args::commas::{Items, items};
use crate::cli::args::members::parse_server;
use crate::cli::args::{duration, standalone};
use crate::cli::exit::{Exit, Failure, Outcome, chain};
use crate::cli::terminal::output::{self, List, ListStyle, Style};

/// Timeout for closing a session. A session that is not closed expires.
const CLOSE_MAX: Duration = Duration::from_millis(500);
/// The largest value that any cluster's limits allow: 1 MiB.
const VALUE_MAX: u64 = 1 << 20;
/// Pairs per scan request.
const PAGE: u32 = 1_000;

/// How to reach a cluster.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Cluster {
    /// Node addresses, separated by commas; a subset is enough. Default: the standalone node of `raftmap serve`
    #[arg(long, env = "RAFTMAP_SERVERS", value_name = "HOST:PORT,…", value_parser = items(parse_server))]
    servers: Vec<Items<Address>>,
    /// Directory with ca.pem, cert.pem and key.pem for mTLS; required except on loopback
    #[arg(long, env = "RAFTMAP_IDENTITY", value_name = "DIR")]
    pub(crate) identity: Option<PathBuf>,
    /// Refuse servers that do not have this cluster id, which `raftmap status` shows
    #[arg(long, env = "RAFTMAP_CLUSTER_ID", value_name = "ID")]
    pub(crate) cluster_id: Option<ClusterUuid>,
    /// Timeout of each request
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration::parse_positive)]
    pub(crate) timeout: Duration,
}

impl Cluster {
    pub(crate) fn options(&self) -> ConnectOptions {
        ConnectOptions { identity: self.identity.clone() }
    }

    /// The rights in this identity's certificate, if it is restricted.
    pub(crate) fn rights(&self) -> Option<Rights> {
        identity::show(self.identity.as_deref()?).ok()?.name.role.rights()
    }

    /// A key that this identity may write, if it may write any: for a request that must name a key, and changes nothing.
    pub(crate) fn writable_key(&self) -> Vec<u8> {
        let rights = self.rights();
        let shortest = rights.iter().flat_map(Rights::writable).min_by_key(|prefix| prefix.len());
        shortest.filter(|prefix| !prefix.is_empty()).unwrap_or(b"i").to_vec()
    }

    /// The `--servers` list, or else the standalone node.
    pub(crate) fn servers(&self) -> Result<Vec<Address>, Failure> {
        if self.servers.is_empty() {
            return Ok(vec![standalone::find(self.timeout)?.into()]);
        }
        Ok(self.servers.concat())
    }

    /// Resolves the servers, skipping names that do not resolve: a dead machine's name may be gone too. With `--cluster-id`,
    /// keeps only the servers that report that id.
    pub(crate) async fn addresses(&self) -> Result<Vec<SocketAddr>, Failure> {
        let (mut addresses, mut unknown) = (Vec::new(), Vec::new());
        let locate = |server| tokio::spawn(self.clone().locate(server));
        for located in self.servers()?.into_iter().map(locate).collect::<Vec<_>>() {
            match located.await.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(found) => addresses.extend(found),
                Err(why) => unknown.push(why),
            }
        }
        if addresses.is_empty() { Err(Failure::not_done(unknown.join("; "))) } else { Ok(addresses) }
    }

    async fn locate(self, server: Address) -> Result<Vec<SocketAddr>, String> {
        let addresses = resolve(&server).await?;
        let Some(pinned) = self.cluster_id else { return Ok(addresses) };
        let (mut found, mut why) = (Vec::new(), String::new());
        for address in addresses {
            match admin::cluster_info(address, &self.options(), self.timeout)
                .await
                .map(|info| info.cluster_id)
            {
                Ok(Some(id)) if id == pinned => found.push(address),
                Ok(other) => why = not_pinned(&server, other, pinned),
                Err(error) => why = format!("{server}: {}", chain(&error)),
            }
        }
        if found.is_empty() { Err(why) } else { Ok(found) }
    }

    /// A client with this command's timeout. Its calls fail once the servers belong to a different cluster.
    pub(crate) fn connect(&self) -> Result<Clerk, Failure> {
        Ok(self.connect_across_clusters()?.with_one_cluster())
    }

    /// Like [`Self::connect`], but new calls continue after the cluster has changed.
    pub(crate) fn connect_across_clusters(&self) -> Result<Clerk, Failure> {
        Ok(connect(&self.servers()?, &self.options(), self.cluster_id)?.with_deadline(self.timeout))
    }
}

/// A client of these servers, pinned where a cluster id is given.
pub(crate) fn connect(
    servers: &[Address],
    options: &ConnectOptions,
    cluster_id: Option<ClusterUuid>,
) -> Result<Clerk, Failure> {
    let clerk = match cluster_id {
        Some(id) => Clerk::connect_pinned(servers, options, id),
        None => Clerk::connect_by_name(servers, options),
    };
    // Nothing has been sent yet, so the arguments are at fault.
    clerk.map_err(|error| Failure::usage(chain(&error)))
}

/// Why `--cluster-id` refuses a server.
pub(crate) fn not_pinned(server: &Address, found: Option<ClusterUuid>, pinned: ClusterUuid) -> String {
    let what = found.map_or_else(|| "has no cluster id".into(), |id| format!("belongs to cluster {id}"));
    format!("{server} {what}, and --cluster-id is {pinned}")
}

/// Resolves a name, which may stand for several servers, to at least one address.
pub(crate) async fn resolve(server: &Address) -> Result<Vec<SocketAddr>, String> {
    let found = tokio::net::lookup_host(server.as_str()).await;
    let found = one_family(found.map_err(|error| format!("{server} cannot be resolved: {error}"))?);
    if found.is_empty() { Err(format!("{server} has no address")) } else { Ok(found) }
}

/// A client for one command, and the command's deadline.
struct Session {
    clerk: Clerk,
    end: Instant,
}

impl Session {
    fn open(cluster: &Cluster) -> Result<Self, Failure> {
        let end = Instant::now() + cluster.timeout;
        Ok(Self { clerk: cluster.connect()?, end })
    }

    fn left(&self) -> Duration {
        self.end.saturating_duration_since(Instant::now())
    }

    /// Closes the session (best effort), so that one-shot commands do not fill the session table.
    async fn close(self) {
        let most = self.left().min(CLOSE_MAX);
        if !most.is_zero() {
            // If closing times out, the session expires.
            let _expires = tokio::time::timeout(most, self.clerk.with_deadline(most).close_session()).await;
        }
    }
}

/// Connects, makes one call, and closes the session. Only the call's result decides the exit code.
pub(in crate::cli) async fn call<T, F>(cluster: &Cluster, make: impl FnOnce(Clerk) -> F) -> Result<T, Failure>
where
    F: Future<Output = raftmap::Result<T>>,
{
    let session = Session::open(cluster)?;
    let result = make(session.clerk.clone()).await;
    session.close().await;
    Ok(result?)
}

/// Returns `exit` even if the result could not be printed, because the operation has already taken effect.
pub(in crate::cli) fn done(printed: std::io::Result<()>, exit: Exit) -> Outcome {
    if let Err(error) = printed {
        output::note(&format!("raftmap: done, but the result cannot be printed: {error}"));
    }
    Ok(exit)
}

fn key_bytes(key: OsString) -> Vec<u8> {
    key.into_vec()
}

/// The value of a write, in one of its forms.
#[derive(Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Value {
    /// The value: any bytes; `-` reads it from standard input
    #[arg(value_name = "VALUE")]
    typed: Option<OsString>,
    /// The value taken literally, even if it is `-` or begins with `-`; use this in scripts
    #[arg(long = "value", value_name = "VALUE", allow_hyphen_values = true)]
    exact: Option<OsString>,
}

impl Value {
    fn bytes(self) -> Result<Vec<u8>, Failure> {
        match (self.exact, self.typed) {
            (Some(exact), _) => Ok(exact.into_vec()),
            (None, Some(typed)) if typed != "-" => Ok(typed.into_vec()),
            (None, _) => read_stdin(),
        }
    }
}

fn read_stdin() -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = std::io::stdin().lock().take(VALUE_MAX + 1).read_to_end(&mut bytes);
    read.map_err(|error| Failure::not_done(format!("cannot read the value from standard input: {error}")))?;
    if bytes.len() as u64 > VALUE_MAX {
        return Err(Failure::not_done(format!(
            "standard input holds more than {VALUE_MAX} bytes, the maximum size of a value"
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
pub(crate) struct Put {
    /// The key: any bytes, not empty
    key: OsString,
    #[command(flatten)]
    value: Value,
    /// TTL: the key expires after this long. Default: never
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse_positive)]
    ttl: Option<Duration>,
    #[command(flatten)]
    cluster: Cluster,
}

impl Put {
    pub(crate) async fn run(self, style: Style) -> Outcome {
        let (key, value, ttl) = (key_bytes(self.key), self.value.bytes()?, self.ttl);
        let version = call(&self.cluster, |clerk| async move {
            match ttl {
                Some(ttl) => clerk.put_for(&key, &value, ttl).await,
                None => clerk.put(&key, &value).await,
            }
        });
        let version = version.await?;
        done(print_version(style, version), Exit::Done)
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
pub(crate) struct Append {
    /// The key: any bytes, not empty; created if it is absent
    key: OsString,
    #[command(flatten)]
    value: Value,
    #[command(flatten)]
    cluster: Cluster,
}

impl Append {
    pub(crate) async fn run(self, style: Style) -> Outcome {
        let (key, value) = (key_bytes(self.key), self.value.bytes()?);
        let version = call(&self.cluster, |clerk| async move { clerk.append(&key, &value).await }).await?;
        done(print_version(style, version), Exit::Done)
    }
}

/// Add to the decimal number that a key holds, and print the sum; an absent key counts as 0.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
The addition is applied exactly once, even if the request has to be retried.

Examples:
  raftmap add visits
  raftmap add stock -3")]
pub(crate) struct Add {
    /// The key: any bytes, not empty
    key: OsString,
    /// The integer to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    #[command(flatten)]
    cluster: Cluster,
}

impl Add {
    pub(crate) async fn run(self, style: Style) -> Outcome {
        let (key, by) = (key_bytes(self.key), self.by);
        let sum = call(&self.cluster, |clerk| async move {
            match clerk.add(&key, by).await {
                Err(raftmap::Error::Undone(undone)) => Ok(Err(undone.why)),
                other => other.map(Ok),
            }
        });
        let sum = sum.await?.map_err(|why| Failure::not_done(format!("nothing was added: {why}")))?;
        done(style.print(|| sum.to_string(), || json!({ "sum": sum })), Exit::Done)
    }
}

/// Set or renew a key's TTL; exit code 1 if the key is absent.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: raftmap touch session/ada --for 30m")]
pub(crate) struct Touch {
    /// The key
    key: OsString,
    /// The new TTL, counted from now
    #[arg(long = "for", value_name = "DURATION", value_parser = duration::parse_positive)]
    ttl: Duration,
    #[command(flatten)]
    cluster: Cluster,
}

impl Touch {
    pub(crate) async fn run(self, style: Style) -> Outcome {
        let (key, ttl) = (key_bytes(self.key), self.ttl);
        let existed = call(&self.cluster, |clerk| async move { clerk.touch(&key, ttl).await }).await?;
        let words = || if existed { "touched" } else { "was absent" }.to_owned();
        let printed = style.print(words, || json!({ "existed": existed }));
        done(printed, if existed { Exit::Done } else { Exit::No })
    }
}

fn print_version(style: Style, version: u64) -> std::io::Result<()> {
    style.print(|| format!("version {version}"), || json!({ "version": version }))
}

/// Print the value of a key alone, byte for byte; exit code 1 if it is absent.
#[derive(Debug, clap::Args)]
#[command(after_help = "With --json: key, found, version, and value (value_base64 if it is not UTF-8).\n\
                        A terminal shows control characters and bytes that are not UTF-8 as escapes.\n\
                        Example: raftmap get color")]
pub(crate) struct Get {
    /// The key
    key: OsString,
    /// Read from the nearest node: the value may be stale, but no leader is needed
    #[arg(long)]
    stale: bool,
    /// Read consistency: `newest` (linearizable); `own` (no older than --seen); `within=DURATION` (bounded staleness); or `any`
    /// (same as --stale)
    #[arg(long, default_value = "newest", value_parser = parse_reads, conflicts_with = "stale")]
    reads: Reads,
    /// A version printed by an earlier command; --reads own reads nothing older
    #[arg(long, value_name = "VERSION", default_value_t = 0, hide_default_value = true)]
    seen: u64,
    #[command(flatten)]
    cluster: Cluster,
}

fn parse_reads(text: &str) -> Result<Reads, String> {
    match (text, text.strip_prefix("within=")) {
        ("newest", _) => Ok(Reads::Newest),
        ("own", _) => Ok(Reads::Own),
        ("any", _) => Ok(Reads::Any),
        (_, Some(age)) => duration::parse(age).map(Reads::Within),
        (_, None) => Err("write newest, own, within=1s or any".into()),
    }
}

impl Get {
    pub(crate) async fn run(self, style: Style) -> Outcome {
        let (key, reads) = (key_bytes(self.key), if self.stale { Reads::Any } else { self.reads });
        let wanted = key.clone();
        let found = call(&self.cluster, |clerk| async move {
            clerk.saw(self.seen);
            clerk.with_reads(reads).get(&wanted).await
        });
        let found = found.await?;
        match (style, &found) {
            (Style::Human, Some(found)) => output::bytes(&found.value)?,
            (Style::Human, None) => output::note(&format!("raftmap: `{}` is absent", output::escape(&key))),
            (Style::Json, found) => {
                let mut object = output::keyed(&key);
                object.insert("found".into(), found.is_some().into());
                object.insert("version".into(), found.as_ref().map_or(0, |found| found.version).into());
                if let Some(found) = found {
                    output::insert_bytes(&mut object, "value", &found.value);
                }
                output::line(&serde_json::Value::from(object).to_string())?;
            }
        }
        Ok(if found.is_some() { Exit::Done } else { Exit::No })
    }
}

/// Remove a key; exit code 1 if it was absent already.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: raftmap delete color")]
#[command(group = clap::ArgGroup::new("what").required(true))]
pub(crate) struct Delete {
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
    cluster: Cluster,
}

impl Delete {
    pub(crate) async fn run(self, style: Style) -> Outcome {
        let Some(key) = self.key.map(key_bytes) else {
            let prefix = self.prefix.map(key_bytes).unwrap_or_default();
            if prefix.is_empty() && !self.all {
                return Err(Failure::usage(
                    "the prefix is empty, which would remove every key: if that is meant, say --all",
                ));
            }
            return delete_all(&self.cluster, &prefix, style).await;
        };
        let existed = call(&self.cluster, |clerk| async move { clerk.delete(&key).await }).await?;
        let words = || if existed { "deleted" } else { "was absent" }.to_owned();
        let printed = style.print(words, || json!({ "existed": existed }));
        done(printed, if existed { Exit::Done } else { Exit::No })
    }
}

async fn delete_all(cluster: &Cluster, prefix: &[u8], style: Style) -> Outcome {
    let (clerk, mut deleted) = (cluster.connect()?, 0);
    let result = clerk.delete_all_counting(Keys::prefix(prefix), &mut deleted).await;
    let _expires = clerk.with_deadline(CLOSE_MAX).close_session().await;
    result.map_err(|error| match error {
        raftmap::Error::Unknown(_) | raftmap::Error::SessionExpired => Failure::new(
            Exit::Unknown,
            "no answer came in time: some keys may be gone, run it again for the rest",
        ),
        error if deleted > 0 => Failure::from(error)
            .and(&format!("{deleted} keys are gone, the rest are not"))
            .with_exit(Exit::Unknown),
        error => error.into(),
    })?;
    let printed = style.print(|| format!("{deleted} keys deleted"), || json!({ "deleted": deleted }));
    done(printed, if deleted > 0 { Exit::Done } else { Exit::No })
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
pub(crate) struct Cas {
    /// The key
    key: OsString,
    /// The version to replace, as `put`, `append` or `get --json` printed it; 0: only if the key is absent
    version: u64,
    #[command(flatten)]
    value: Value,
    #[command(flatten)]
    cluster: Cluster,
}

impl Cas {
    pub(crate) async fn run(self, style: Style) -> Outcome {
        let (key, version, value) = (key_bytes(self.key), self.version, self.value.bytes()?);
        let compared =
            call(&self.cluster, |clerk| async move { clerk.compare_and_put(&key, version, &value).await });
        match compared.await? {
            Compared::Swapped { version } => {
                let json = || json!({ "swapped": true, "version": version });
                done(style.print(|| format!("version {version}"), json), Exit::Done)
            }
            Compared::Mismatch { current } => {
                let words = || format!("not stored: the version is {current}, not {version}");
                done(style.print(words, || json!({ "swapped": false, "current": current })), Exit::No)
            }
        }
    }
}

const SCAN_HELP: &str = "\
One line per pair: key, version and value, separated by tabs. In keys and values a backslash, control
characters and bytes that are not UTF-8 are written as \\\\, \\t, \\n, \\r and \\xHH, which printf %b of bash
decodes:
  raftmap scan user/ | while IFS=$'\\t' read -r key version value; do printf %b \"$value\"; done

With --json-lines each line is an object with key, version and value; bytes that are not UTF-8 are in key_base64 or value_base64 \
instead. With --json a single object lists them in `pairs`, and `more` says whether --limit omitted any.

Pairs are read page by page, so the output is not a point-in-time snapshot. Exit code 0 means that all pairs were read.

Examples:
  raftmap scan user/ --limit 10
  raftmap scan '' --json-lines > all.jsonl      every key";

/// Print the keys that begin with a prefix, in the order of their bytes, with versions and values.
#[derive(Debug, clap::Args)]
#[command(after_help = SCAN_HELP)]
pub(crate) struct Scan {
    /// The key prefix; empty for all keys
    prefix: OsString,
    /// Maximum number of pairs. Default: all
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Start after this key
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    after: Option<OsString>,
    /// Print each pair as a JSON object on a line of its own
    #[arg(long, conflicts_with = "json")]
    json_lines: bool,
    #[command(flatten)]
    cluster: Cluster,
}

impl Scan {
    pub(crate) async fn run(self, style: Style) -> Outcome {
        let clerk = self.cluster.connect()?;
        let style = if self.json_lines { ListStyle::JsonLines } else { style.into() };
        let mut list = List::new(style, "pairs");
        let mut scan = raftmap::Scan {
            keys: Keys::Prefix(key_bytes(self.prefix).into()),
            after: self.after.map(|key| key_bytes(key).into()),
            limit: 0,
        };
        let mut left = self.limit.unwrap_or(u64::MAX);
        let more = loop {
            scan.limit = u32::try_from(left).unwrap_or(PAGE).min(PAGE);
            let read = async {
                let page = clerk.scan(scan.clone()).await?;
                // `import` takes these lines.
                let lines = if self.json_lines { Some(export::lines_of(&clerk, &page).await?) } else { None };
                Ok((page, lines))
            };
            let (page, lines) = match read.await {
                Ok(read) => read,
                Err(error) => {
                    list.break_off();
                    return Err(cut_short(error, scan.after.as_deref()));
                }
            };
            left = left.saturating_sub(page.pairs.len() as u64);
            match lines {
                Some(lines) => lines.into_iter().try_for_each(|line| list.push(String::new, || line))?,
                None => page
                    .pairs
                    .iter()
                    .try_for_each(|pair| list.push(|| pair_words(pair), || pair_json(pair)))?,
            }
            list.flush()?;
            scan.after = page.pairs.last().map(|pair| pair.key.clone()).or(scan.after);
            if !page.more || left == 0 {
                break page.more;
            }
        };
        list.end(&[("more", more.into())])?;
        if more && style != ListStyle::Json {
            output::note("raftmap: there are more: raise --limit, or go on with --after");
        }
        Ok(Exit::Done)
    }
}

/// The failure of a scan that stopped part way, with the last key that was read.
pub(in crate::cli) fn cut_short(error: raftmap::Error, after: Option<&[u8]>) -> Failure {
    let failure = Failure::from(error);
    match after {
        Some(key) => failure.and(&format!("the last key that was read is `{}`", output::escape(key))),
        None => failure,
    }
}

fn pair_words(pair: &raftmap::Pair) -> String {
    format!("{}\t{}\t{}", output::escape(&pair.key), pair.version, output::escape(&pair.value))
}

fn pair_json(pair: &raftmap::Pair) -> serde_json::Value {
    let mut object = output::keyed(&pair.key);
    output::insert_bytes(&mut object, "value", &pair.value);
    object.insert("version".into(), pair.version.into());
    object.into()
}
