//! Scripts that need root: a real cluster on real file systems and networks that fail. Each is a subcommand, and README.md
//! describes its checks and requirements.

mod ballast;
mod block_log;
mod check;
mod cluster;
mod compressed;
mod crowded;
mod device;
mod disk;
mod elections;
mod error;
mod evicted_reads;
mod evidence;
mod host;
mod hung_reads;
mod image;
mod ledger;
mod load;
mod locations;
mod net;
mod power_cut;
mod process;
mod restart;
mod skipped_syncs;
mod strain;
mod sweep;
mod tables;
mod tools;
mod work;

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use clap::Parser;

use crate::error::{Result, SetupContext};

#[derive(Debug, Parser)]
#[command(
    about = "raftmap on failing disks and networks; needs root. Exit codes: 0 green, 1 red, 3 no verdict, 77 skipped"
)]
enum Script {
    /// Cut the power of a cluster on a real file system, again and again
    PowerCut(power_cut::PowerCutArgs),
    /// Cut the power of a map that has outgrown its memory, while it writes, merges and unlinks tables
    Tables(tables::TablesArgs),
    /// Make the red cuts of kept evidence again
    Replay {
        /// A directory saved by `power-cut` or `tables`
        dir: PathBuf,
    },
    /// Kill and fail at the n-th system call, for every n
    Sweep(sweep::SweepArgs),
    /// One member's disk fails while it runs
    Disk {
        #[arg(value_enum)]
        failure: disk::DiskFailure,
    },
    /// A member on a full btrfs that is set to compress must vote
    Compressed,
    /// Another program fills the disk of a follower, of the leader, or of all three members, under load
    Crowded(crowded::CrowdedArgs),
    /// Each member in a network namespace of its own, and the network between them fails
    Net {
        /// One scenario alone
        #[arg(long)]
        only: Option<String>,
        /// Seconds that each fault lasts
        #[arg(long, default_value_t = 4)]
        seconds: u64,
    },
    /// One member's directory lies where disks are not as usual
    Place {
        #[arg(value_enum)]
        oddity: locations::UnusualLocation,
    },
    /// A member needs entries that the leader's disk does not give back as it should
    Older {
        #[arg(value_enum)]
        reading: evicted_reads::ReadFault,
    },
    /// The device under all members' tables hangs, while clients read
    Hung,
    /// One member's machine is unkind
    Host {
        #[arg(value_enum)]
        fault: host::HostFault,
    },
    /// More is asked of three members than they can give; for a release build
    Strain {
        #[arg(value_enum)]
        strain: strain::Strain,
    },
}

/// The environment variable that is set once the program runs in its private namespaces.
const IN_NAMESPACE_VARIABLE: &str = "RAFTMAP_FAULTS_INSIDE";
const PANIC_EXIT_CODE: i32 = 101;

fn main() -> ExitCode {
    let script = Script::parse();
    let ended = match std::env::var_os(IN_NAMESPACE_VARIABLE) {
        None => return rerun_in_private_namespaces(&script),
        Some(_) => run(&script),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(stop) => {
            println!("{stop}");
            ExitCode::from(stop.exit_code())
        }
    }
}

fn run(script: &Script) -> Result<()> {
    match script {
        Script::PowerCut(args) => power_cut::run(args),
        Script::Tables(args) => tables::run(args),
        Script::Replay { dir } => match evidence::load_ledger(dir) {
            Ok(of_tables) => tables::replay(dir, &of_tables),
            Err(_) => power_cut::replay(dir),
        },
        Script::Sweep(args) => sweep::run(args),
        Script::Disk { failure } => disk::run(*failure),
        Script::Compressed => compressed::run(),
        Script::Crowded(args) => crowded::run(args),
        Script::Net { only, seconds } => net::run(only.as_deref(), *seconds),
        Script::Place { oddity } => locations::run(*oddity),
        Script::Older { reading } => evicted_reads::run(*reading),
        Script::Hung => hung_reads::run(),
        Script::Host { fault } => host::run(*fault),
        Script::Strain { strain } => strain::run(*strain),
    }
}

/// Runs this program again in a private mount namespace, and for `net` in a private network namespace too. No mount or interface
/// is then left behind, however the script ends.
fn rerun_in_private_namespaces(script: &Script) -> ExitCode {
    let network = matches!(script, Script::Net { .. }).then_some("--net");
    let again = || -> Result<u8> {
        tools::require_root_and_tools(&[("unshare", "util-linux")])?;
        let program = std::env::current_exe().or_broken("finding this program")?;
        let status = Command::new("unshare")
            .args(["--mount", "--propagation", "private"])
            .args(network)
            .arg("--")
            .arg(program)
            .args(std::env::args_os().skip(1))
            .env(IN_NAMESPACE_VARIABLE, "1")
            .status()
            .or_broken("starting unshare")?;
        // A panic gives no verdict. `support` panics if it cannot start or signal a process.
        let code = status.code().filter(|code| *code != PANIC_EXIT_CODE);
        Ok(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(3))
    };
    again().map_or_else(
        |stop| {
            println!("{stop}");
            ExitCode::from(stop.exit_code())
        },
        ExitCode::from,
    )
}
