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
    let directive = |text: &str| {
        let (module, level) =
            text.rsplit_once('=').map_or((None, text), |(module, level)| (Some(module), level));
        let level = match level.trim().to_lowercase().as_str() {
            "warning" => "warn".into(),
            "err" | "fatal" | "critical" => "error".into(),
            "notice" => "info".into(),
            level => level.to_owned(),
        };
        match module {
            Some(module) => Ok(format!("{}={level}", module.trim())),
            None if level.parse::<LevelFilter>().is_ok() => Ok(level),
            None if ["raftmap", "quinn", "rustls"].iter().any(|name| level.starts_with(name)) => Ok(level),
            None => Err(format!("`{}` is not a log level", text.trim())),
        }
    };

    let directives = filter.split(',').filter(|text| !text.trim().is_empty()).map(directive);
    directives.collect::<Result<Vec<_>, _>>()?.join(",").parse().map_err(|error| format!("{error}"))
}

/// Installs the global logger for `command`. The default level is `info` for `serve` and `warn` for the other commands.
/// An invalid `RAFTMAP_LOG` is ignored with a warning.
pub(super) fn init_logging(command: &CliSubcommand) {
    let usual = Targets::new().with_default(match command {
        CliSubcommand::Serve(_) => LevelFilter::INFO,
        // The embedded nodes start on empty data directories, and start and stop one by one: each would warn about that.
        CliSubcommand::Bench(args) if args.embedded => LevelFilter::ERROR,
        _ => LevelFilter::WARN,
    });

    let filter = std::env::var("RAFTMAP_LOG").ok().filter(|filter| !filter.trim().is_empty());
    let targets = filter.as_deref().map_or_else(|| Ok(usual.clone()), parse_log_filter);
    let failed = targets.as_ref().err().cloned();

    let layer = tracing_subscriber::fmt::layer().with_writer(|| stderr::StderrLogWriter).with_ansi(false);
    let registry = tracing_subscriber::registry();
    let targets = targets.unwrap_or(usual);
    if matches!(command, CliSubcommand::Serve(args) if args.log_format == serve::LogFormat::Json) {
        // The command's own messages then go through the log too, and must pass whatever the filter says.
        let targets = targets.with_target(stderr::CLI_MESSAGE_LOG_TARGET, LevelFilter::INFO);
        registry.with(layer.json().flatten_event(true)).with(targets).init();
        stderr::use_json_on_stderr();
    } else {
        registry.with(layer).with(targets).init();
    }

    // The warning had to wait until the logger was installed.
    if let Some(error) = failed {
        tracing::warn!(%error, asked = filter, "RAFTMAP_LOG is ignored: name a level, as in `debug` or `warn,raftmap=debug`");
    }
}
