//! Every call and every command against every kind of identity.

use std::pin::Pin;
use std::time::Duration;

use raftmap::errors::MemberError;
use raftmap::results::Scan;
use raftmap::settings::Reads;
use raftmap::{Clerk, Condition, ConnectOptions, Error, Keys, Transaction, admin, backup};

use support::{Cluster, CommandOutput, DEADLINE, TIMEOUT, raftmap_command, run, within_deadline};

/// The right that a call requires. Each includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum RequiredRight {
    Nothing,
    Read,
    Write,
    Operator,
}

type CallFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Error>> + 'a>>;

/// The identities: their flags of `cert client`, their rights under `app/`, and their rights in the whole map.
const IDENTITIES: [(&str, &[&str], RequiredRight, RequiredRight); 8] = [
    ("identity-1", &[], RequiredRight::Operator, RequiredRight::Operator),
    ("operator", &[], RequiredRight::Operator, RequiredRight::Operator),
    ("plain", &[], RequiredRight::Write, RequiredRight::Write),
    ("writes-all", &["--write", ""], RequiredRight::Write, RequiredRight::Write),
    ("reads-all", &["--read", ""], RequiredRight::Read, RequiredRight::Read),
    ("writes-app", &["--read", "other/", "--write", "app/"], RequiredRight::Write, RequiredRight::Nothing),
    ("reads-app", &["--read", "app/", "--write", "other/"], RequiredRight::Read, RequiredRight::Nothing),
    (
        "neighbour",
        &["--write", "app/x", "--write", "app0", "--read", "ap/"],
        RequiredRight::Nothing,
        RequiredRight::Nothing,
    ),
];

const TTL: Duration = Duration::from_secs(3_600);

/// A table of calls: the name, the required right, and the call.
macro_rules! calls {
    ($($needs:ident: $call:expr;)*) => {
        Vec::<(&str, RequiredRight, CallFuture<'_>)>::from([$((stringify!($call), RequiredRight::$needs, Box::pin(async move { $call.await.map(drop) }) as _)),*])
    };
}

/// A watch from the start of the log, whose keys were all written.
async fn first_event(clerk: &Clerk, keys: Keys) -> Result<(), Error> {
    clerk.watch(keys, Some(0)).await?.next().await.map(drop)
}

fn calls_under_app(clerk: &Clerk) -> Vec<(&str, RequiredRight, CallFuture<'_>)> {
    fn range() -> Keys {
        Keys::Range { start: "app/k".into(), end: Some("app0".into()) }
    }
    calls! {
        Nothing: clerk.len();
        Nothing: clerk.read_index();
        Nothing: clerk.members();
        Nothing: clerk.quota();
        Read: clerk.get("app/k");
        Read: clerk.get_stale("app/k");
        Read: clerk.with_reads(Reads::Any).get("app/k");
        Read: clerk.get_many(["app/k", "app/l"]);
        Read: clerk.get_with_ttl(["app/k"]);
        Read: clerk.scan(Scan::prefix("app/"));
        Read: clerk.scan(Scan { keys: range(), after: Some("a".into()), limit: 9 });
        Read: clerk.within("app/").len();
        Read: first_event(clerk, Keys::prefix("app/"));
        Read: clerk.mirror(Keys::prefix("app/"));
        Read: clerk.holder("app/lock");
        Read: clerk.commit(Transaction::new().when(Condition::at("app/k", 1)));
        Read: clerk.commit(Transaction::new().when(Condition::present("app/k")));
        Read: clerk.commit(Transaction::new().when(Condition::holds("app/k", "v")));
        Read: clerk.commit(Transaction::new().when(Condition::Count { keys: range(), pairs: 0..=9, since: 0 }));
        Read: clerk.transact(|attempt| async move { attempt.get("app/k").await });
        Read: async { Ok::<_, Error>(clerk.typed::<u8, u8>("app/typed").get(&1).await?) };
        Read: async { Ok::<_, Error>(clerk.typed::<u8, u8>("app/unwritten").mirror().await?) };
        Write: async { Ok::<_, Error>(clerk.typed::<u8, u8>("app/typed").put(&1, &1).await?) };
        Write: async { Ok::<_, Error>(clerk.within("app/").typed::<u8, i64>("counted").add(&1, 1).await?) };
        Write: clerk.put("app/k", "v");
        Write: clerk.within("app/").put("k", "v");
        Write: async { clerk.put_many([("app/k", "v")]).await.map_err(|mut failed| failed.results.remove(0).unwrap_err()) };
        Write: clerk.register("app/service", "v", TTL);
        Write: clerk.append("app/k", "v");
        Write: clerk.compare_and_put("app/k", 1, "v");
        Write: clerk.delete("app/k");
        Write: clerk.add("app/n", 1);
        Write: clerk.put_for("app/k", "v", TTL);
        Write: clerk.commit(Transaction::new().put("app/k", "v"));
        Write: clerk.commit(Transaction::new().replace("app/k", "v"));
        Write: clerk.commit(Transaction::new().append("app/k", "v"));
        Write: clerk.commit(Transaction::new().touch("app/k", TTL));
        Write: clerk.commit(Transaction::new().delete("app/k"));
        Write: clerk.commit(Transaction::new().push("app/queue/", "v"));
        Write: clerk.commit(Transaction::new().clear(range()));
        Write: clerk.delete_all(Keys::prefix("app/first"));
        Read: async { clerk.queue("app/jobs").counts().await };
        Read: async { clerk.queue("app/jobs").failed(9).await };
        Write: async { clerk.queue("app/jobs").push("v").await };
        Write: async { clerk.queue("app/jobs").push_after("v", TTL).await };
        Write: async { clerk.queue("app/jobs").take().await?.retry().await };
        Write: async { clerk.queue("app/jobs").take().await?.done().await };
        Write: async { clerk.lease(TTL).await?.lock("app/lock").await?.release().await };
        Write: async { clerk.lease(TTL).await?.permit("app/lock", 2).await?.release().await };
        Write: async { clerk.lease(TTL).await?.campaign("app/lock", "me").await?.release().await };
    }
}

/// Calls that begin under `app/` and reach beyond it, and those about the whole cluster.
fn calls_beyond_app<'a>(
    clerk: &'a Clerk,
    cluster: &'a Cluster,
    options: &'a ConnectOptions,
) -> Vec<(&'a str, RequiredRight, CallFuture<'a>)> {
    async fn backup(cluster: &Cluster, options: &ConnectOptions) -> Result<backup::Backup, Error> {
        let file = cluster.dir.path().join("map.backup");
        match backup::create(&[cluster.addresses[&1]], options, DEADLINE, &file, drop).await {
            Err(backup::BackupError::Cluster(error)) => Err(error),
            other => Ok(other.unwrap()),
        }
    }
    fn call_error_only<T>(result: Result<T, MemberError>) -> Result<(), Error> {
        if let Err(MemberError::Call(error)) = result { Err(error) } else { Ok(()) }
    }
    calls! {
        Read: clerk.get_many(["app/k", "z"]);
        Read: clerk.scan(Scan::prefix("app"));
        Read: clerk.scan(Scan { keys: Keys::Range { start: "app/".into(), end: None }, after: None, limit: 9 });
        Read: first_event(clerk, Keys::Range { start: "app/".into(), end: Some("app00".into()) });
        Read: clerk.commit(Transaction::new().when(Condition::absent("app/k")).when(Condition::absent("z")));
        Read: admin::digest(cluster.addresses[&1], options, DEADLINE);
        Write: clerk.commit(Transaction::new().put("app/k", "v").put("z", "v"));
        Write: clerk.commit(Transaction::new().push("app", "v"));
        Write: clerk.commit(Transaction::new().clear(Keys::prefix("")));
        Operator: backup(cluster, options);
        Operator: async { call_error_only(clerk.allow_member(9).await) };
        Operator: async { call_error_only(clerk.remove_member(9).await) };
        Operator: async { call_error_only(clerk.transfer_leadership(Some(1)).await) };
        Operator: async { call_error_only(clerk.revoke_key([7; 32]).await) };
        Operator: async { call_error_only(clerk.set_quota(None).await) };
    }
}

fn prepare_cluster_with_identities() -> Cluster {
    let cluster = Cluster::prepare(1, &[]);
    for (name, flags, ..) in &IDENTITIES[1..] {
        let mut issue =
            raftmap_command(&["cert", "client", "--cluster", "authority", "--name", name, "--out", name]);
        CommandOutput::from_output(issue.args(*flags).current_dir(cluster.dir.path()).output().unwrap())
            .expect_code(0);
    }
    cluster
}

async fn start_cluster_with_identities() -> Cluster {
    let mut cluster = prepare_cluster_with_identities();
    cluster.spawn_all().await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_is_allowed_or_refused_according_to_the_certificate() {
    let cluster = start_cluster_with_identities().await;
    for (identity, _, under_app, beyond) in IDENTITIES {
        cluster.clerk().put("app/first", "v").await.unwrap();
        cluster.clerk().queue("app/jobs").push("v").await.unwrap();
        let options = ConnectOptions { identity: Some(cluster.dir.path().join(identity)) };
        let clerk = Clerk::connect(&[cluster.addresses[&1]], &options).unwrap().with_deadline(10 * DEADLINE);
        for (may, calls) in
            [(under_app, calls_under_app(&clerk)), (beyond, calls_beyond_app(&clerk, &cluster, &options))]
        {
            for (call, needs, running) in calls {
                // Far below the deadline: a refusal is not retried.
                match within_deadline(running).await {
                    Ok(()) if needs <= may => {}
                    Err(Error::NotAllowed) if needs > may && needs == RequiredRight::Operator => {}
                    Err(Error::PermissionDenied { .. }) if needs > may => {}
                    other => panic!("{identity} may {may:?}, and {call} needs {needs:?}: {other:?}"),
                }
            }
        }
    }
}

/// Commands that stay under `app/`. Each ends with 0 or 1 if it is allowed.
const COMMANDS_UNDER_APP: &[(RequiredRight, &str)] = &[
    (RequiredRight::Nothing, "status"),
    (RequiredRight::Nothing, "status --ready"),
    (RequiredRight::Nothing, "member list"),
    (RequiredRight::Nothing, "quota"),
    (RequiredRight::Read, "get app/first"),
    (RequiredRight::Read, "get app/first --stale"),
    (RequiredRight::Read, "scan app/"),
    (RequiredRight::Read, "scan app/ --json-lines"),
    (RequiredRight::Read, "watch app/ --after 0 --limit 1"),
    (RequiredRight::Read, "export --prefix app/"),
    (RequiredRight::Write, "put app/k v"),
    (RequiredRight::Write, "put app/k v --for 1h"),
    (RequiredRight::Write, "append app/k v"),
    (RequiredRight::Write, "add app/n"),
    (RequiredRight::Write, "cas app/k 1 v"),
    (RequiredRight::Write, "touch app/k --for 1h"),
    (RequiredRight::Write, "transact steps.jsonl"),
    (RequiredRight::Write, "lock app/job --ttl 1h -- true"),
    (RequiredRight::Write, "lock app/job --ttl 1h --try -- true"),
    (RequiredRight::Write, "import ahead.jsonl"),
    (RequiredRight::Write, "import ahead.jsonl --if-absent"),
    (RequiredRight::Write, "bench --prefix app/ --op follow --clients 1 --seconds 1"),
    (RequiredRight::Write, "delete app/k"),
    (RequiredRight::Write, "delete --prefix app/"),
];

const COMMANDS_BEYOND_APP: &[(RequiredRight, &str)] = &[
    (RequiredRight::Read, "export"),
    (RequiredRight::Read, "mapreduce status"),
    (
        RequiredRight::Write,
        "mapreduce run --map cat --reduce cat --out JOB --job JOB --servers SERVERS steps.jsonl",
    ),
    // The job is done, so a worker only reads.
    (RequiredRight::Read, "mapreduce work --job job-identity-1 --map cat --reduce cat"),
    (RequiredRight::Operator, "backup --out map.backup"),
    (RequiredRight::Operator, "member remove 9"),
    (RequiredRight::Operator, "member allow 9"),
    (RequiredRight::Operator, "member lead 1"),
    (RequiredRight::Operator, "quota auto"),
    (RequiredRight::Operator, "cert revoke 0707070707070707070707070707070707070707070707070707070707070707"),
];

/// Commands that work on files or on nodes of their own, and `init`, which has its own test.
const WITHOUT_A_CLUSTER: &[&str] = &[
    "serve",
    "init",
    "restore",
    "log verify",
    "log dump",
    "cert new-cluster",
    "cert node",
    "cert client",
    "cert new-authority",
    "cert drop-authority",
    "cert show",
    "demo",
    "torture",
    "check",
    "completions",
    "man",
];

/// The subcommands at and below `args`, as `--help` lists them.
fn subcommands(args: &[&str]) -> Vec<String> {
    let help = run(&[args, &["--help"]].concat()).expect_code(0);
    let first_title = if args.is_empty() { "\nGet started:\n" } else { "\nCommands:\n" };
    let Some((_, listed)) = help.stdout_text().split_once(first_title) else {
        return vec![args.join(" ")];
    };
    let lines = listed.lines().take_while(|line| *line != "Options:");
    let names = lines.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names = names.filter(|name| !["", "help"].contains(name));
    names.flat_map(|name| subcommands(&[args, &[name]].concat())).collect()
}

#[test]
fn every_subcommand_has_a_row_in_the_permission_table() {
    let rows = COMMANDS_UNDER_APP.iter().chain(COMMANDS_BEYOND_APP).map(|(_, line)| line);
    let rows = Vec::from_iter(rows.chain(WITHOUT_A_CLUSTER).map(|line| format!("{line} ")));
    let mut missing = subcommands(&[]);
    assert!(missing.contains(&"member lead".into()), "{missing:?}");
    missing.retain(|name| !rows.iter().any(|row| row.starts_with(&format!("{name} "))));
    assert!(missing.is_empty(), "add a row for each of {missing:?}");
}

/// Runs a command beside the identities.
fn run_as(cluster: &Cluster, identity: &str, line: &str) -> CommandOutput {
    let line = line.replace("SERVERS", &cluster.servers()).replace("JOB", &format!("job-{identity}"));
    let (line, program) =
        line.split_once(" -- ").map_or((&*line, None), |(line, program)| (line, Some(program)));
    let mut command = raftmap_command(&Vec::from_iter(line.split(' ')));
    if !line.starts_with("mapreduce")
        && !WITHOUT_A_CLUSTER.iter().any(|name| *name != "init" && line.starts_with(name))
    {
        command.args(["--timeout", TIMEOUT]);
    }
    command.args(program.into_iter().flat_map(|program| ["--", program]));
    command.current_dir(cluster.dir.path()).env("RAFTMAP_SERVERS", cluster.servers());
    CommandOutput::run(command.env("RAFTMAP_IDENTITY", identity))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_subcommand_is_allowed_or_refused_according_to_the_certificate() {
    let cluster = start_cluster_with_identities().await;
    let write = |name, text: &str| std::fs::write(cluster.dir.path().join(name), text).unwrap();
    write("steps.jsonl", "{\"do\":\"put\",\"key\":\"app/k\",\"value\":\"v\"}\n");
    for (identity, _, under_app, beyond) in IDENTITIES {
        let version = cluster.clerk().put("app/first", "v").await.unwrap();
        // From a cluster whose log is longer, so that the import has to advance this one.
        let index = version + 100;
        write(
            "ahead.jsonl",
            &format!("{{\"key\":\"app/i\",\"value\":\"v\"}}\n{{\"pairs\":1,\"index\":{index}}}\n"),
        );
        for (may, commands) in [(under_app, COMMANDS_UNDER_APP), (beyond, COMMANDS_BEYOND_APP)] {
            for &(needs, line) in commands {
                cluster.clerk().put("app/first", "v").await.unwrap();
                let ended = run_as(&cluster, identity, line);
                let is_refused =
                    ["permission denied", "not allowed"].iter().any(|it| ended.stderr.contains(it));
                let codes = if is_refused { 4..=4 } else { 0..=1 };
                // No operation may end within the benchmark's second.
                let is_right =
                    ended.code.is_some_and(|code| codes.contains(&code)) || line.starts_with("bench");
                assert!(
                    is_right && is_refused == (needs > may),
                    "{identity} may {may:?}, `{line}`: {ended:?}"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_operator_certificate_can_bootstrap_a_cluster() {
    let mut cluster = prepare_cluster_with_identities();
    cluster.initial_members.clear();
    cluster.spawn(1);
    for (identity, _, _, may) in IDENTITIES.into_iter().rev() {
        let ended = run_as(&cluster, identity, "init --peers 1=SERVERS");
        assert_eq!(ended.code == Some(0), may == RequiredRight::Operator, "{identity}: {ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_member_has_no_operator_rights_until_it_is_allowed_again() {
    let cluster = start_cluster_with_identities().await;
    run_as(&cluster, "", "cert node --cluster authority --id 9 --out removed").expect_code(0);
    run_as(&cluster, "removed", "member remove 9").expect_code(0);
    for line in ["member allow 9", "backup --out map.backup", "member remove 8"] {
        assert!(run_as(&cluster, "removed", line).expect_code(4).stderr.contains("not allowed"));
    }
    run_as(&cluster, "operator", "member allow 9").expect_code(0);
    run_as(&cluster, "removed", "backup --out map.backup").expect_code(0);
}

#[tokio::test]
async fn each_write_of_a_batch_is_allowed_or_refused_by_itself() {
    let cluster = start_cluster_with_identities().await;
    let options = ConnectOptions { identity: Some(cluster.dir.path().join("writes-app")) };
    let clerk = Clerk::connect(&[cluster.addresses[&1]], &options).unwrap().with_deadline(DEADLINE);
    clerk.put("app/first", "opens the session").await.unwrap();
    let pairs = ["app/a", "app/b", "other/c", "app/d"].map(|key| (key, "v"));
    let results = clerk.put_many(pairs).await.unwrap_err().results;
    assert!(matches!(results[..], [Ok(_), Ok(_), Err(Error::PermissionDenied { .. }), Ok(_)]), "{results:?}");
    assert_eq!(clerk.get("other/c").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_name_the_key_that_was_refused_and_change_nothing() {
    let cluster = start_cluster_with_identities().await;
    let dir = cluster.dir.path();
    std::fs::write(dir.join("pairs.env"), "z=1\n").unwrap();
    std::fs::write(dir.join("pairs.csv"), "key,value\napp/a,1\nz,1\n").unwrap();
    let as_client = |identity: &str, line: &str| run_as(&cluster, identity, line);
    let mapreduce = "mapreduce run --map cat --reduce cat --out out --servers SERVERS pairs.env";
    for (line, named) in [
        ("put z v", "writing the key \"z\""),
        ("put other/k v", "writing the key \"other/k\""),
        ("get z", "reading the key \"z\""),
        ("export", "reading the whole range that starts at \"\""),
        ("import pairs.env", "\"z\""),
        ("import pairs.csv", "line 3"),
        ("watch z", "\"z\""),
        ("lock z -- true", "\"z/"),
        (mapreduce, "\"mapreduce/"),
    ] {
        let refused = as_client("writes-app", line);
        let is_named = refused.stderr.contains("permission denied") && refused.stderr.contains(named);
        assert!(is_named && refused.code != Some(0), "{line}: {refused:?}");
    }
    assert_eq!(cluster.clerk().len().await.unwrap(), 0);
    as_client("writes-app", "lock app/job --ttl 1h -- true").expect_code(0);
    as_client("reads-app", "export --prefix app/").expect_code(0);
    as_client("", "cert client --cluster authority --name jobs --write mapreduce/ --out jobs").expect_code(0);
    as_client("jobs", &mapreduce.replace("--out out", "--out done")).expect_code(0);
    as_client("", "cert client --cluster authority --name jobs?v=1 --out never").expect_code(2);
    as_client("reads-all", "export").expect_code(0);
    as_client("reads-app", "status").expect_code(0);
    assert!(
        as_client("", "cert show writes-app").expect_code(0).stdout_text().contains("read=other/&write=app/")
    );
    let out = dir.join("never").display().to_string();
    run(&["cert", "client", "--cluster", "authority", "--name", "operator-2", "--read", "a", "--out", &out])
        .expect_code(2);
}
