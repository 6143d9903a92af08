//! `raftmap man`: writes a man page for `raftmap` and for each subcommand, which clap generates from the `--help`
//! texts.

use std::path::PathBuf;

use serde_json::json;

use crate::cli::exit::{CliCommandResult, CliExitCode, CliFailure};
use crate::cli::terminal::output::OutputStyle;

#[derive(Debug, clap::Args)]
#[command(after_help = "Example: raftmap man --out /usr/local/share/man/man1 && man raftmap-serve")]
pub(crate) struct ManPagesArgs {
    /// The directory for the pages; created if missing
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

/// Writes the pages for `command`, the definition of the whole `raftmap` command line.
pub(crate) fn run(
    ManPagesArgs { out }: &ManPagesArgs,
    command: clap::Command,
    style: OutputStyle,
) -> CliCommandResult {
    let written = std::fs::create_dir_all(out).and_then(|()| clap_mangen::generate_to(command, out));
    written.map_err(|error| {
        CliFailure::new(CliExitCode::Storage, format!("cannot write to {}: {error}", out.display()))
    })?;

    style.print(
        || format!("the man pages are in {}", out.display()),
        || json!({ "dir": out.to_string_lossy() }),
    )?;
    Ok(CliExitCode::Done)
}
