//! The listener against a real `redis-server`, and under real clients. A test fails where its tool is missing;
//! `.ci/full slow` installs them all.

use std::io::BufReader;
use std::os::unix::net::UnixStream;
use std::process::Command;

use raftmap::storage::random::SplitMix64;

use super::{RedisClient, connect, start};
use support::{CommandOutput, RunningProcess, SingleNode, run};

#[track_caller]
fn require_program(program: &str, args: &[&str]) {
    let works = Command::new(program).args(args).output().is_ok_and(|output| output.status.success());
    assert!(works, "{program} {args:?} fails: install it as .ci/full does, or pass --skip redis::tools");
}

fn run_tool(program: &str, args: &[&str]) -> CommandOutput {
    CommandOutput::from_output(Command::new(program).args(args).output().unwrap())
}

/// `K`, `V`, `N` and `T` stand for a key, a value, a number and a time.
const COMMAND_TEMPLATES: &str = "GET K;MGET K K;STRLEN K;GETRANGE K N N;EXISTS K K;TYPE K;SET K V;SET K V NX;SET K V xx get;\
    SET K V NX GET;SET K V EX T;SET K V KEEPTTL;SET K V NX XX;SET K V EX T KEEPTTL;SET K V EX;SETNX K V;SETEX K T V;\
    PSETEX K T V;MSET K V K V;MSET K V K;MSETNX K V K V;GETSET K V;GETDEL K;GETEX K;GETEX K PERSIST;GETEX K PX T;\
    APPEND K V;SETRANGE K 3 V;SETRANGE K -1 V;INCR K;DECR K;INCRBY K N;DECRBY K N;DEL K;UNLINK K K;RENAME K K;\
    RENAMENX K K;COPY K K;COPY K K REPLACE;EXPIRE K T;PEXPIRE K T NX;EXPIRE K T XX;EXPIRE K T GT LT;EXPIREAT K 1;\
    PERSIST K;PERSIST K;TTL none;GET;PING;ECHO V;SELECT 0;\
    SET K V EX T EX T;GETEX K EX T EX T;GETEX K PERSIST PERSIST;GETEX K PERSIST EX T;EXPIRETIME none;PUBLISH K V;\
    INCRBYFLOAT f F;CLIENT GETNAME;EVAL 'return{redis.pcall(unpack(ARGV))}' 0 GETSET K V;\
    EVAL 'return{redis.call(ARGV[1],KEYS[1],ARGV[2])}' 1 K APPEND V";

fn random_command(random: &mut SplitMix64) -> String {
    let mut pick = |from: &'static str| {
        from.split(';').nth(random.below(from.split(';').count() as u64) as usize).unwrap()
    };
    let message = pick(COMMAND_TEMPLATES).split(' ').map(|word| match word {
        "K" => pick("a;b;c"),
        "V" => pick(r#"1;-5;9223372036854775807;word;"";"\x00\r\n";007;+1"#),
        "N" => pick("0;1;3;-1;-2;-100;100;x;9223372036854775807;-9223372036854775808"),
        "F" => pick("0.5;-1.25;3;2e2;x;nan;inf"),
        "T" => pick("1000000;2000000;0;-1;x"),
        word => word,
    });
    message.collect::<Vec<_>>().join(" ")
}

/// A node and a real server, and a client of each.
fn start_node_and_real_redis() -> ((RunningProcess, SingleNode), RedisClient, RedisClient<UnixStream>) {
    require_program("redis-server", &["--version"]);
    let (alone, port) = start(&[]);
    let socket = alone.dir.path().join("socket");
    let mut real = Command::new("redis-server");
    let real = RunningProcess::start(
        real.args(["--port", "0", "--save", "", "--unixsocket"]).arg(&socket).current_dir(&alone.dir),
    );
    real.wait_for_line("eady to accept connections");
    ((real, alone), connect(&port), RedisClient(BufReader::new(UnixStream::connect(socket).unwrap())))
}

#[test]
fn replies_match_a_real_redis_server() {
    let (_servers, mut ours, mut theirs) = start_node_and_real_redis();
    let seed = std::env::var("RAFTMAP_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = SplitMix64(seed);
    for turn in 0..1_500 {
        if turn == 1_000 {
            assert_eq!(ours.pipeline("HELLO 3")[..2], theirs.pipeline("HELLO 3")[..2]);
        }
        let some = [(); 3].map(|()| random_command(&mut random)).join("\n");
        let lines = match random.below(16) {
            0..4 => format!("MULTI\n{some}\nEXEC"),
            4 => format!("SET a 1\nWATCH a\nSET {} 2\nMULTI\n{some}\nEXEC", ["a", "b"][turn % 2]),
            5 => "DBSIZE\nKEYS [^b-z]\nKEYS *\\b*\nKEYS ??\nMULTI\nMULTI\nWATCH a\nDISCARD\nEXEC".into(),
            _ => some,
        };
        assert_eq!(
            ours.pipeline(&lines),
            theirs.pipeline(&lines),
            "{lines:?}: RAFTMAP_SEED={seed} cargo slow --test slow redis::tools::replies"
        );
    }
}

#[test]
fn rare_command_forms_are_answered_like_a_real_redis_server() {
    let (_servers, mut ours, mut theirs) = start_node_and_real_redis();
    let long = format!("SET k {}\nSTRLEN k", "x".repeat(20_000));
    let cases = include_str!("rare.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| line.replace(" ; ", "\n"));
    for lines in cases.chain([long]) {
        assert_eq!(ours.pipeline(&lines), theirs.pipeline(&lines), "{lines:?}");
    }
    let seconds = |reply: String| reply.split(' ').nth(2).unwrap().parse::<u64>().unwrap();
    assert!(seconds(ours.pipeline("TIME")).abs_diff(seconds(theirs.pipeline("TIME"))) < 30);
}

#[test]
fn script_results_match_a_real_redis_server() {
    let (_servers, mut ours, mut theirs) = start_node_and_real_redis();
    for protocol in ["2", "3"] {
        assert_eq!(ours.call(&["HELLO", protocol])[..1], theirs.call(&["HELLO", protocol])[..1]);
        for script in include_str!("scripts.txt").lines().filter(|line| !line.starts_with("--")) {
            let args = ["EVAL", script, "2", "a", "b", "7", "text"];
            let replies = [ours.call(&args), theirs.call(&args)];
            // Redis also names the line.
            let [ours, theirs] = replies.each_ref().map(|reply| reply.split(", on @user_script").next());
            assert_eq!(ours, theirs, "{script}");
        }
    }
}

/// Each function's results, or `error`.
const WITH_PATTERN: &str = "
    local text, pattern, init = ARGV[1], ARGV[2], tonumber(ARGV[3])
    local function show(ok, ...)
        local all = {...}
        for at = 1, select('#', ...) do all[at] = tostring(all[at]) end
        return ok and all or 'error'
    end
    local function each()
        local all = {}
        for one, other in text:gmatch(pattern) do all[#all + 1] = one .. '/' .. tostring(other) end
        return unpack(all)
    end
    return {
        show(pcall(string.find, text, pattern, init)), show(pcall(string.find, text, pattern, init, true)),
        show(pcall(string.match, text, pattern, init)), show(pcall(each)),
        show(pcall(string.gsub, text, pattern, '<%0%1%%>')), show(pcall(string.gsub, text, pattern, '%2', init)),
        show(pcall(string.gsub, text, pattern, {a = 1, b = false})), show(pcall(string.gsub, text, pattern, string.upper)),
    }";

#[test]
fn lua_patterns_match_like_on_a_real_redis_server() {
    let (_servers, mut ours, mut theirs) = start_node_and_real_redis();
    let mut random = SplitMix64(1);
    let mut some = |parts: &str, most: u64| -> String {
        let parts = Vec::from_iter(parts.split(';'));
        (0..=random.below(most)).map(|_| parts[random.below(parts.len() as u64) as usize]).collect()
    };
    for _ in 0..2_000 {
        let text = some("a;a;b;ab;1;B; ;(;);];-;^;", 8);
        let pattern = some(
            "a;b;.;.;*;+;-;?;^;$;((a)b?););();(.);(a*);%a;%D;%s;%p;%1;%;[;];[ab];[^a];[a-c%d];[]-];%b();%f[%w]",
            4,
        );
        let args = ["EVAL", WITH_PATTERN, "0", &text, &pattern, &some("1;1;2;0;-2;-20;20", 1)];
        assert_eq!(ours.call(&args), theirs.call(&args), "{:?}", &args[3..]);
    }
}

/// The error of decoding, or the results of encoding the value again, and a number in full.
const WITH_JSON: &str = "
    local ok, value = pcall(cjson.decode, ARGV[1])
    if not ok then return value end
    return {select(2, pcall(cjson.encode, value)), type(value) == 'number' and ('%.17g'):format(math.abs(value))}";

#[test]
fn cjson_encodes_and_decodes_like_on_a_real_redis_server() {
    let (_servers, mut ours, mut theirs) = start_node_and_real_redis();
    let mut random = SplitMix64(1);
    let mut some = |parts: &str, most: u64| -> String {
        let parts = Vec::from_iter(parts.split(';'));
        (0..=random.below(most)).map(|_| parts[random.below(parts.len() as u64) as usize]).collect()
    };
    for _ in 0..400 {
        let number = some("-;+;0;1;25;999999999;123456;.;.5;e;E-;e+1;e3;0x;aF;p;inf;Infinity;NaN", 5);
        let escapes = r#"a;é;/;\;\n;\";\u;\u00e9;\uD83D;\ude00;\u0000;00;\x;	"#;
        let string = format!("\"{}\"", some(escapes, 4));
        let soup = some(r#"[;[;];{;};{"k":;"l":;,;,;:; ;1;"s";true;false;null;nul;t;x;""#, 7);
        let members =
            some(r#""a":1,;"b":[],;"cc":{"d":null},;"e":[1.5,[true]],;"a":"x",;"7":-0,;"long key":2e-7,"#, 8);
        for text in [number, string, soup, format!("{{{members} \"z\" : 0}}")] {
            let args = ["EVAL", WITH_JSON, "0", &text];
            assert_eq!(ours.call(&args), theirs.call(&args), "{text}");
        }
    }
}

#[test]
fn a_listener_with_a_certificate_requires_tls_and_a_client_certificate() {
    require_program("redis-cli", &["--version"]);
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    run(&["cert", "new-cluster", "--out", &path("ca")]).expect_code(0);
    run(&["cert", "node", "--cluster", &path("ca"), "--id", "1", "--out", &path("tls")]).expect_code(0);
    let (_alone, port) = start(&["--redis-tls", &path("tls")]);
    let ping = |more: &[&str]| {
        run_tool("redis-cli", &[&["-p", &port], more, &["PING"]].concat()).stdout_text() == "PONG\n"
    };
    let tls = [
        "--tls",
        "--cacert",
        &path("tls/ca.pem"),
        "--cert",
        &path("tls/cert.pem"),
        "--key",
        &path("tls/key.pem"),
    ];
    assert_eq!([ping(&[]), ping(&tls[..3]), ping(&tls)], [false, false, true]);
}

#[test]
fn third_party_redis_clients_work() {
    let (_alone, port) = start(&["--redis-prefix", ""]);
    require_program("redis-cli", &["--version"]);
    assert_eq!(
        run_tool("redis-cli", &["-3", "-p", &port, "SET", "cli", "1"]).expect_code(0).stdout_text(),
        "OK\n"
    );
    assert_eq!(run_tool("redis-cli", &["-p", &port, "--scan"]).expect_code(0).stdout_text(), "cli\n");
    // redis#7310: it asks for settings first.
    let tests = "ping,set,get,incr,mset";
    let measured =
        run_tool("redis-benchmark", &["-p", &port, "-t", tests, "-n", "200", "-c", "4", "-P", "4", "--csv"])
            .expect_code(0);
    assert_eq!((measured.stdout_text().lines().count(), &*measured.stderr), (7, ""));

    let python = std::env::var("PYTHON").unwrap_or("python3".into());
    require_program(&python, &["-c", "import redis"]);
    run_tool(&python, &["-c", include_str!("client.py"), &port]).expect_code(0);

    require_program("ruby", &["-e", "require 'redis'"]);
    run_tool("ruby", &["-e", include_str!("client.rb"), &port]).expect_code(0);
}
