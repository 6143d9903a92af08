//! The entry point of the `raftmap` command, which runs a node, makes calls on a map, and inspects clusters and data
//! directories. The subcommands are in `cli`, and `raftmap help` lists them.

mod cli;

fn main() -> std::process::ExitCode {
    cli::main().into()
}
