//! The listener against a real `redis-server`, and under real clients. A test fails where its tool is missing;
//! `.ci/run` installs them all.

use std::io::BufReader;
use std::os::unix::net::UnixStream;
use std::process::Command;

use raftmap::storage::model::Random;

use super::{Client, connect, start};
use crate::cluster::{Ended, run};
use crate::single::Running;

#[track_caller]
fn require(program: &str, args: &[&str]) {
    let works = Command::new(program).args(args).output().is_ok_and(|output| output.status.success());
    assert!(works, "{program} {args:?} fails: install it as .ci/run does, or pass --skip redis::tools");
}

fn tool(program: &str, args: &[&str]) -> Ended {
    Ended::of(Command::new(program).args(args).output().unwrap())
}

/// `K`, `V`, `N` and `T` stand for a key, a value, a number and a time.
const COMMANDS: &str = "GET K;MGET K K;STRLEN K;GETRANGE K N N;EXISTS K K;TYPE K;SET K V;SET K V NX;SET K V xx get;\
    SET K V NX GET;SET K V EX T;SET K V KEEPTTL;SET K V NX XX;SET K V EX T KEEPTTL;SET K V EX;SETNX K V;SETEX K T V;\
    PSETEX K T V;MSET K V K V;MSET K V K;MSETNX K V K V;GETSET K V;GETDEL K;GETEX K;GETEX K PERSIST;GETEX K PX T;\
    APPEND K V;SETRANGE K 3 V;SETRANGE K -1 V;INCR K;DECR K;INCRBY K N;DECRBY K N;DEL K;UNLINK K K;RENAME K K;\
    RENAMENX K K;COPY K K;COPY K K REPLACE;EXPIRE K T;PEXPIRE K T NX;EXPIRE K T XX;EXPIRE K T GT LT;EXPIREAT K 1;\
    PERSIST K;PERSIST K;TTL none;GET;PING;ECHO V;SELECT 0";

fn draw(random: &mut Random) -> String {
    let mut pick = |from: &'static str| {
        from.split(';').nth(random.below(from.split(';').count() as u64) as usize).unwrap()
    };
    let words = pick(COMMANDS).split(' ').map(|word| match word {
        "K" => pick("a;b;c"),
        "V" => pick(r#"1;-5;9223372036854775807;word;"";"\x00\r\n";007;+1"#),
        "N" => pick("0;1;3;-1;-2;-100;100;x;9223372036854775807;-9223372036854775808"),
        "T" => pick("1000000;2000000;0;-1;x"),
        word => word,
    });
    words.collect::<Vec<_>>().join(" ")
}

#[test]
fn replies_are_those_of_a_real_server() {
    require("redis-server", &["--version"]);
    let (alone, port) = start(&[]);
    let socket = alone.dir.path().join("socket");
    let mut real = Command::new("redis-server");
    let real = Running::start(
        real.args(["--port", "0", "--save", "", "--unixsocket"]).arg(&socket).current_dir(&alone.dir),
    );
    real.says("eady to accept connections");
    let (mut ours, mut theirs) =
        (connect(&port), Client(BufReader::new(UnixStream::connect(socket).unwrap())));
    let seed = std::env::var("RAFTMAP_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut random = Random::new(seed);
    for turn in 0..1_500 {
        if turn == 1_000 {
            assert_eq!(ours.ask("HELLO 3")[..2], theirs.ask("HELLO 3")[..2]);
        }
        let some = [(); 3].map(|()| draw(&mut random)).join("\n");
        let lines = match random.below(16) {
            0..4 => format!("MULTI\n{some}\nEXEC"),
            4 => format!("SET a 1\nWATCH a\nSET {} 2\nMULTI\n{some}\nEXEC", ["a", "b"][turn % 2]),
            5 => "DBSIZE\nKEYS [^b-z]\nKEYS *\\b*\nKEYS ??\nMULTI\nMULTI\nWATCH a\nDISCARD\nEXEC".into(),
            _ => some,
        };
        assert_eq!(
            ours.ask(&lines),
            theirs.ask(&lines),
            "{lines:?}: RAFTMAP_SEED={seed} cargo slow --test slow redis::tools::replies"
        );
    }
}

#[test]
fn a_client_needs_tls_and_a_certificate_where_the_listener_has_one() {
    require("redis-cli", &["--version"]);
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    run(&["cert", "new-cluster", "--out", &path("ca")]).code(0);
    run(&["cert", "node", "--cluster", &path("ca"), "--id", "1", "--out", &path("tls")]).code(0);
    let (_alone, port) = start(&["--redis-tls", &path("tls")]);
    let ping =
        |more: &[&str]| tool("redis-cli", &[&["-p", &port], more, &["PING"]].concat()).text() == "PONG\n";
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
fn clients_of_others_work() {
    let (_alone, port) = start(&[]);
    require("redis-cli", &["--version"]);
    assert_eq!(tool("redis-cli", &["-3", "-p", &port, "SET", "cli", "1"]).code(0).text(), "OK\n");
    assert_eq!(tool("redis-cli", &["-p", &port, "--scan"]).code(0).text(), "cli\n");
    // redis#7310: it asks for settings first.
    let tests = "ping,set,get,incr,mset";
    let measured =
        tool("redis-benchmark", &["-p", &port, "-t", tests, "-n", "200", "-c", "4", "-P", "4", "--csv"])
            .code(0);
    assert_eq!((measured.text().lines().count(), &*measured.stderr), (7, ""));

    let python = std::env::var("PYTHON").unwrap_or("python3".into());
    require(&python, &["-c", "import redis"]);
    tool(&python, &["-c", include_str!("client.py"), &port]).code(0);

    require("ruby", &["-e", "require 'redis'"]);
    tool("ruby", &["-e", include_str!("client.rb"), &port]).code(0);
}
