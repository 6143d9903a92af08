//! `raftmap completions`: prints a completion script for a shell, which clap generates from the definition of the
//! command line.

use clap_complete::Shell;
use serde_json::json;

use crate::cli::exit::{CliCommandResult, CliExitCode};
use crate::cli::terminal::output::OutputStyle;

const COMPLETIONS_HELP: &str = "\
To enable completions in every new shell, add a line to its startup file:
  bash  ~/.bashrc                     eval \"$(raftmap completions bash)\"
  zsh   ~/.zshrc, after compinit      source <(raftmap completions zsh)
  fish  ~/.config/fish/config.fish    raftmap completions fish | source";

#[derive(Debug, clap::Args)]
#[command(after_help = COMPLETIONS_HELP)]
pub(crate) struct ShellCompletionsArgs {
    /// Which shell
    shell: Shell,
}

/// Prints the completion script for `command`, the definition of the whole `raftmap` command line.
pub(crate) fn run(
    args: &ShellCompletionsArgs,
    mut command: clap::Command,
    style: OutputStyle,
) -> CliCommandResult {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "raftmap", &mut script);
    let script = String::from_utf8_lossy(&script);

    style.print(|| script.trim_end().to_owned(), || json!({ "completions": script }))?;
    Ok(CliExitCode::Done)
}
