//! Three members, each in its own network namespace, on a bridge that drops, duplicates, corrupts, partitions and throttles
//! packets. Clients write meanwhile, and each acknowledged write must read back exactly once afterwards.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use support::RunningProcess;

use crate::cluster::{LOG_BYTES, MemberLayout};
use crate::error::{Result, ScriptError, SetupContext};
use crate::process;
use crate::tools;
use crate::work::{self, CheckedWorkload};

const NODES: u64 = 3;
const PORT: u16 = 7000;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(60);
/// The fewest writes that must succeed during a fault. Every scenario leaves a majority connected.
const WRITES_DURING_FAULT_MIN: u64 = 5;
/// The time within which all members must have equal maps after a fault of any length has ended.
const CONVERGENCE_TIME_MAX: Duration = Duration::from_secs(5);

/// A network fault. Each command runs in the namespaces of the members that its letters name: `L` is the leader,
/// and `A` and `B` are the followers.
struct Scenario {
    name: &'static str,
    case: &'static str,
    commands: &'static [(&'static str, &'static str)],
}

const CREATE_NFT_CHAINS: &str = "nft add table ip f; nft add chain ip f in '{ type filter hook input priority 0; }'; \
                     nft add chain ip f out '{ type filter hook output priority 0; }'";

/// Prints the nft rules and the rate limit with their counters. A link without a limit has counters too, which this leaves out.
const LIST_RULES: &str = "nft list table ip f && tc -s qdisc show dev eth0 | sed -n '/^qdisc tbf/,$p'";

/// In a command, `$L`, `$A` and `$B` stand for the members' addresses, and the nft chains `in` and `out` already exist. Packets
/// are dropped on input, because a drop on output would give the sender an error.
const SCENARIOS: &[Scenario] = &[
    // This comes first: after heavy loss QUIC may send only small packets for a minute, and those would meet no rule.
    Scenario {
        name: "mtu",
        case: "N11",
        commands: &[
            ("A", "ip link set eth0 mtu 1280"),
            ("LB", "nft add rule ip f in meta length '>' 1280 counter drop"),
        ],
    },
    Scenario {
        name: "loss",
        case: "N1",
        commands: &[("LAB", "nft add rule ip f in numgen random mod 100 '<' 30 counter drop")],
    },
    Scenario {
        name: "duplicate",
        case: "N2",
        commands: &[
            ("L", "nft add rule ip f out ip daddr $A counter dup to $A device eth0"),
            ("L", "nft add rule ip f out ip daddr $B counter dup to $B device eth0"),
            ("AB", "nft add rule ip f out ip daddr $L counter dup to $L device eth0"),
        ],
    },
    Scenario {
        name: "partition",
        case: "N5",
        commands: &[
            ("L", "nft add rule ip f in counter drop"),
            ("AB", "nft add rule ip f in ip saddr $L counter drop"),
        ],
    },
    Scenario { name: "one-way", case: "N6", commands: &[("L", "nft add rule ip f in counter drop")] },
    Scenario {
        name: "bridge",
        case: "N7",
        commands: &[
            ("L", "nft add rule ip f in ip saddr $A counter drop"),
            ("A", "nft add rule ip f in ip saddr $L counter drop"),
        ],
    },
    Scenario {
        name: "slow",
        case: "N10",
        // A follower sends only short replies, which a higher limit might never hold back.
        commands: &[("A", "tc qdisc add dev eth0 root tbf rate 8kbit burst 2k latency 400ms")],
    },
    Scenario {
        name: "slow-in",
        case: "N10",
        commands: &[("A", "nft add rule ip f in limit rate over 8 kbytes/second counter drop")],
    },
    Scenario {
        name: "garble",
        case: "N15",
        commands: &[(
            "LAB",
            "nft add rule ip f in meta l4proto udp numgen random mod 100 '<' 20 counter @th,160,8 set 0x41",
        )],
    },
];

pub(crate) fn run(only: Option<&str>, seconds: u64) -> Result<()> {
    tools::require_root_and_tools(&[
        ("ip", "iproute2"),
        ("tc", "iproute2"),
        ("nft", "nftables"),
        tools::MOUNT,
    ])?;
    let scratch = tempfile::tempdir().or_broken("making a place")?;
    let members = create_network_and_identities(scratch.path())?;
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().or_broken("starting a runtime")?;
    runtime.block_on(run_scenarios(&members, only, Duration::from_secs(seconds)))
}

// ---- The network ----

fn sh(args: &str) -> Result<()> {
    tools::run("sh", &["-c", args])
}

/// Creates the bridge, and a namespace and a certificate for each member. This process already has its own network namespace.
fn create_network_and_identities(scratch: &Path) -> Result<MemberLayout> {
    sh("ip link set lo up; mkdir -p /run/netns && mount -t tmpfs tmpfs /run/netns")?;
    sh("ip link add br0 type bridge && ip addr add 10.77.0.254/24 dev br0 && ip link set br0 up")?;
    let program = process::raftmap_program()?.display().to_string();
    let at = |name: &str| scratch.join(name).display().to_string();
    tools::run(&program, &["cert", "new-cluster", "--out", &at("cluster")])?;
    let client = ["cert", "client", "--cluster", &at("cluster"), "--name", "faults", "--out", &at("client")];
    tools::run(&program, &client)?;
    let (mut dirs, mut addresses) = (BTreeMap::new(), BTreeMap::new());
    for id in 1..=NODES {
        let number = id.to_string();
        let node = at(&format!("node-{id}"));
        tools::run(
            &program,
            &["cert", "node", "--cluster", &at("cluster"), "--id", &number, "--out", &node],
        )?;
        // Without `gso_max_segs 1`, segmentation offload would pass several packets through a rule as one.
        sh(&format!(
            "ip netns add m{id} && ip link add v{id} type veth peer name eth0 netns m{id} && \
             ip link set v{id} master br0 up && ip link set v{id} gso_max_segs 1 && \
             ip -n m{id} link set lo up && ip -n m{id} link set eth0 gso_max_segs 1 && \
             ip -n m{id} addr add 10.77.0.{id}/24 dev eth0 && ip -n m{id} link set eth0 up"
        ))?;
        dirs.insert(id, scratch.join(number));
        addresses
            .insert(id, SocketAddr::from((Ipv4Addr::new(10, 77, 0, u8::try_from(id).unwrap_or(0)), PORT)));
    }
    Ok(MemberLayout {
        serve_flags: &["--allow-ephemeral-storage"],
        dirs,
        addresses,
        identities: Some(scratch.into()),
        log_bytes: LOG_BYTES,
        key_bytes: None,
    })
}

/// Runs a shell command in the namespace of `id`, and returns its output.
fn run_in_namespace(id: u64, args: &str) -> Result<String> {
    let output = Command::new("ip")
        .args(["netns", "exec", &format!("m{id}"), "sh", "-c", args])
        .stdin(Stdio::null())
        .output()
        .or_broken("starting ip")?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(ScriptError::SetupFailed(format!(
            "`{args}`: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ))),
    }
}

fn apply_scenario(scenario: &Scenario, leader: u64) -> Result<()> {
    let roles: BTreeMap<char, u64> =
        "LAB".chars().zip([leader, leader % NODES + 1, (leader + 1) % NODES + 1]).collect();
    roles.values().try_for_each(|id| run_in_namespace(*id, CREATE_NFT_CHAINS).map(drop))?;
    for (name, args) in scenario.commands {
        let mut args = (*args).to_owned();
        for (role, id) in &roles {
            args = args.replace(&format!("${role}"), &format!("10.77.0.{id}"));
        }
        for role in name.chars() {
            run_in_namespace(roles[&role], &args)?;
        }
    }
    Ok(())
}

/// Removes all faults, and returns the number of packets that matched a rule or exceeded the rate limit. Each rule must have met a
/// packet, or the scenario was milder than its name says.
fn remove_faults_and_count_hits(scenario: &Scenario) -> Result<u64> {
    let mut hits = 0;
    for id in 1..=NODES {
        let rules = run_in_namespace(id, LIST_RULES)?;
        run_in_namespace(
            id,
            "nft delete table ip f; ip link set eth0 mtu 1500; tc qdisc del dev eth0 root 2>/dev/null; true",
        )?;
        for rule in rules.lines().map(str::trim) {
            match packet_count(rule) {
                Some(0) => {
                    return Err(ScriptError::SetupFailed(format!(
                        "{}: no packet met `{rule}` on member {id}",
                        scenario.name
                    )));
                }
                Some(count) => hits += count,
                None => {}
            }
        }
    }
    Ok(hits)
}

/// The counter in a line that [`LIST_RULES`] has printed, if the line has one.
fn packet_count(line: &str) -> Option<u64> {
    let (_, rest) = line.split_once("counter packets ").or_else(|| line.split_once("overlimits "))?;
    rest.split_whitespace().next()?.parse().ok()
}

// ---- The members ----

async fn run_scenarios(members: &MemberLayout, only: Option<&str>, time: Duration) -> Result<()> {
    let mut processes = BTreeMap::new();
    for id in 1..=NODES {
        let prefix = ["ip", "netns", "exec", &format!("m{id}")].map(String::from);
        processes.insert(id, members.start(id, &prefix)?);
    }
    members.bootstrap()?;
    let mut work = CheckedWorkload::default();
    let clerk = members.clerk(CALL_TIMEOUT)?;
    if !write_until(&mut work, &clerk, 20, &mut processes).await? {
        return Err(ScriptError::SetupFailed(
            "the members do not serve before anything was done to them".into(),
        ));
    }
    let mut ran = 0;
    for scenario in SCENARIOS.iter().filter(|scenario| only.is_none_or(|only| only == scenario.name)) {
        run_scenario(scenario, members, &mut work, &mut processes, time).await?;
        ran += 1;
    }
    if ran == 0 {
        return Err(ScriptError::SetupFailed("there is no such scenario".into()));
    }
    wait_for_equal_digests(members).await?;
    processes.clear();
    members.dirs.values().try_for_each(|dir| work::verify(dir))?;
    println!("{} acknowledged, none lost, none twice; {} calls without", work.acked, work.failed);
    Ok(())
}

async fn run_scenario(
    scenario: &Scenario,
    members: &MemberLayout,
    work: &mut CheckedWorkload,
    processes: &mut BTreeMap<u64, RunningProcess>,
    time: Duration,
) -> Result<()> {
    let clerk = members.clerk(CALL_TIMEOUT)?;
    apply_scenario(scenario, members.leader().await?)?;
    let (begin, before) = (Instant::now(), work.acked);
    // On a busy machine the fault lasts longer, until enough writes have succeeded.
    while begin.elapsed() < time
        || work.acked < before + WRITES_DURING_FAULT_MIN && begin.elapsed() < SCENARIO_TIMEOUT
    {
        let _counted = work.write(&clerk).await;
        tokio::time::sleep(time / 2_000).await;
    }
    let (through, lasted) = (work.acked - before, begin.elapsed().as_secs_f64());
    let hit = remove_faults_and_count_hits(scenario)?;
    let healed = Instant::now();
    if hit == 0 {
        return Err(ScriptError::SetupFailed(format!("{}: the rules never met a packet", scenario.name)));
    }
    if through < WRITES_DURING_FAULT_MIN {
        return Err(ScriptError::CheckFailed(format!(
            "{}: {through} writes went through in {SCENARIO_TIMEOUT:?}",
            scenario.name
        )));
    }
    wait_for_equal_digests(members).await?;
    let equal = healed.elapsed();
    if equal > CONVERGENCE_TIME_MAX {
        return Err(ScriptError::CheckFailed(format!(
            "{}: the maps were equal {equal:.1?} after its end",
            scenario.name
        )));
    }
    if !write_until(work, &clerk, 20, processes).await? {
        return Err(ScriptError::CheckFailed(format!(
            "{}: not served within {SCENARIO_TIMEOUT:?} of its end",
            scenario.name
        )));
    }
    work.check_read_back(&clerk).await?;
    println!(
        "{:<10} {:<4} {hit:>6} packets hit, {through:>5} writes in its {lasted:.1} s, maps equal {equal:.1?} and 20 more {:.1} s after",
        scenario.name,
        scenario.case,
        healed.elapsed().as_secs_f64()
    );
    Ok(())
}

async fn write_until(
    work: &mut CheckedWorkload,
    clerk: &raftmap::Clerk,
    count: u64,
    processes: &mut BTreeMap<u64, RunningProcess>,
) -> Result<bool> {
    let first = processes.get_mut(&1).ok_or(ScriptError::SetupFailed("no first member".into()))?;
    let did = work.write_until_acked(clerk, count, first, SCENARIO_TIMEOUT).await;
    match processes.iter_mut().find_map(|(id, process)| Some((id, process.try_exit()?))) {
        Some((id, ended)) => Err(ScriptError::CheckFailed(format!("member {id} ended with {ended}"))),
        None => Ok(did),
    }
}

/// Waits until all members have the same applied index, and compares their digests.
async fn wait_for_equal_digests(members: &MemberLayout) -> Result<()> {
    let begin = Instant::now();
    while begin.elapsed() < SCENARIO_TIMEOUT {
        let mut digests = Vec::new();
        for address in members.addresses.values() {
            digests.extend(raftmap::admin::digest(*address, &members.options(), CALL_TIMEOUT).await.ok());
        }
        if digests.len() as u64 == NODES && digests.iter().all(|digest| digest.0 == digests[0].0) {
            return match digests.iter().all(|digest| digest.1 == digests[0].1) {
                true => Ok(()),
                false => Err(ScriptError::CheckFailed(format!("maps differ at entry {}", digests[0].0))),
            };
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err(ScriptError::CheckFailed("the members do not come to one map".into()))
}
