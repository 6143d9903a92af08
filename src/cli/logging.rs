//! Sets up the log, which goes to standard error.
//!
//! The environment variable `RAFTMAP_LOG` selects what is logged. It holds *directives* separated by commas, each a
//! level or `MODULE=LEVEL`, as in `warn,raftmap=debug`. Events are written as text, or as JSON for
//! `serve --log-format json`.

use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::CliSubcommand;
use super::commands::serve;
use super::terminal::stderr;

/// Parses the value of `RAFTMAP_LOG`, or returns a message that says what is wrong with it.
fn parse_log_filter(filter: &str) -> Result<Targets, String> {
    let mut directives = Vec::new();
    for text in filter.split(',') {
        if !text.trim().is_empty() {
            directives.push(normalize_directive(text)?);
        }
    }
    directives.join(",").parse().map_err(|error| format!("{error}"))
}

/// Returns one directive in the spelling that `Targets` parses.
///
/// A bare word must be a level, or begin with the name of a crate that logs. `Targets` would take any other word, such
/// as a misspelled level, for a module's name, and would disable all other logging.
fn normalize_directive(text: &str) -> Result<String, String> {
    if let Some((module, level)) = text.rsplit_once('=') {
        return Ok(format!("{}={}", module.trim(), normalize_level(level)));
    }

    let word = normalize_level(text);
    let is_level = word.parse::<LevelFilter>().is_ok();
    let is_module = ["raftmap", "quinn", "rustls"].iter().any(|name| word.starts_with(name));
    if is_level || is_module { Ok(word) } else { Err(format!("`{}` is not a log level", text.trim())) }
}

/// Returns a level in lower case, and translates the names that other logging systems use.
fn normalize_level(level: &str) -> String {
    match level.trim().to_lowercase().as_str() {
        "warning" => "warn".into(),
        "err" | "fatal" | "critical" => "error".into(),
        "notice" => "info".into(),
        level => level.to_owned(),
    }
}

/// Installs the global logger for `command`. The default level is `info` for `serve` and `warn` for the other commands.
/// An invalid `RAFTMAP_LOG` is ignored with a warning.
pub(super) fn init_logging(command: &CliSubcommand) {
    let default_targets = Targets::new().with_default(match command {
        CliSubcommand::Serve(_) => LevelFilter::INFO,
        // The embedded nodes start on empty data directories, and start and stop one by one: each would warn about that.
        CliSubcommand::Bench(args) if args.embedded => LevelFilter::ERROR,
        // Its clients fail jobs and calls on purpose, and would warn about each.
        CliSubcommand::Torture(_) => LevelFilter::ERROR,
        _ => LevelFilter::WARN,
    });

    let filter = std::env::var("RAFTMAP_LOG").ok().filter(|filter| !filter.trim().is_empty());
    let (targets, filter_error) = match filter.as_deref().map(parse_log_filter) {
        Some(Ok(targets)) => (targets, None),
        Some(Err(error)) => (default_targets, Some(error)),
        None => (default_targets, None),
    };

    let layer = tracing_subscriber::fmt::layer().with_writer(|| stderr::StderrLogWriter).with_ansi(false);
    let registry = tracing_subscriber::registry();
    if matches!(command, CliSubcommand::Serve(args) if args.log_format == serve::LogFormat::Json) {
        // The command's own messages then go through the log too, and must pass whatever the filter says.
        let targets = targets.with_target(stderr::CLI_MESSAGE_LOG_TARGET, LevelFilter::INFO);
        registry.with(layer.json().flatten_event(true)).with(targets).init();
        stderr::use_json_on_stderr();
    } else {
        registry.with(layer).with(targets).init();
    }

    // The warning had to wait until the logger was installed.
    if let Some(error) = filter_error {
        tracing::warn!(
            %error,
            asked = filter,
            "RAFTMAP_LOG is ignored: name a level, as in `debug` or `warn,raftmap=debug`"
        );
    }
}
