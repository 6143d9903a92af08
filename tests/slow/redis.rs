//! `serve --redis`: bare bytes, the same commands beside a real `redis-server`, and others' clients. What is not
//! installed is left out in words, unless `RAFTMAP_REDIS_TOOLS` says that all of it is.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::Duration;

use raftmap::storage::model::Random;

use super::cluster::{Cluster, Ended, raftmap, run};
use super::single::{Alone, Running};

const SPEAKS: &str = "speaks the Redis protocol on 127.0.0.1:";

/// A node, and its port.
fn start(more: &[&str]) -> (Alone, String) {
    let alone = Alone::start(&[&["--redis", "127.0.0.1:0"], more].concat());
    let port = alone.node.says(SPEAKS);
    alone.call(&["touch", "ready", "--for", "1s"]).code(1);
    (alone, port)
}

fn installed(program: &str, args: &[&str]) -> bool {
    let is = Command::new(program).args(args).output().is_ok_and(|output| output.status.success());
    assert!(is || std::env::var_os("RAFTMAP_REDIS_TOOLS").is_none(), "{program} {args:?} fails");
    if !is {
        println!("left out: {program} {args:?} fails");
    }
    is
}

fn tool(program: &str, args: &[&str]) -> Ended {
    Ended::of(Command::new(program).args(args).output().unwrap())
}

struct Client<S = TcpStream>(BufReader<S>);

fn connect(port: &str) -> Client {
    let stream = TcpStream::connect(format!("127.0.0.1:{port}")).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    Client(BufReader::new(stream))
}

impl<S: Read + Write> Client<S> {
    /// Sends all lines at once. Their replies, with blanks between their lines.
    fn ask(&mut self, lines: &str) -> String {
        self.0.get_mut().write_all(format!("{lines}\r\n").as_bytes()).unwrap();
        lines.lines().map(|_| self.reply()).collect::<Vec<_>>().join(" ")
    }

    /// Empty where the connection has ended.
    fn reply(&mut self) -> String {
        let mut line = String::new();
        let _ended = self.0.read_line(&mut line);
        let mut words = vec![line.trim_end().to_owned()];
        match (line.get(..1), words[0].get(1..).and_then(|count| count.parse::<usize>().ok())) {
            (Some("$"), Some(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).unwrap();
                words.push(bytes[..length].escape_ascii().to_string());
            }
            (Some("*" | ">"), Some(count)) => words.extend((0..count).map(|_| self.reply())),
            (Some("%"), Some(count)) => words.extend((0..2 * count).map(|_| self.reply())),
            _ => {}
        }
        words.join(" ")
    }

    #[track_caller]
    fn check(&mut self, lines: &str, begins: &str) {
        let replies = self.ask(lines);
        assert!(replies.starts_with(begins), "{lines:?}: {replies}");
    }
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
    if !installed("redis-server", &["--version"]) {
        return;
    }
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
            "{lines:?}: RAFTMAP_SEED={seed} cargo test --test slow redis::replies"
        );
    }
}

#[test]
fn what_differs_from_redis_says_so_and_bad_input_changes_nothing() {
    let (alone, port) = start(&[]);
    let mut client = connect(&port);
    client.check("LPUSH l 1", "-ERR unknown command 'LPUSH': raftmap holds strings");
    client.check("EVAL x 0", "-ERR unknown command 'EVAL': raftmap runs no scripts");
    client
        .check("SET l me NX PX 90000\nSET l you IFEQ other\nDELEX l IFEQ you\nDELIFEQ l me", "+OK $-1 :0 :1");
    client.check("SET k 1 EX 900\nEXPIRE k 999 LT\nEXPIRE k 999 GT\nINCR k\nTTL k", "+OK :0 :1 :2 :99");
    client.check("SET a 1\nSET \"\" 1\nSET b 1", "+OK -ERR outside the limits: ");
    client.check("MSET c 1 \"\" 1", "-ERR outside the limits: ");
    for refused in [
        "SELECT 1",
        "CONFIG SET save 1",
        "SCAN 7",
        "SUBSCRIBE news",
        "SETRANGE c 9999999 x",
        "CLIENT MAINT_NOTIFICATIONS on", // go-redis#3536, redis-py#3852: an error, and the connection stays
    ] {
        client.check(refused, "-ERR ");
    }
    for malformed in ["*99999999999", "*2\r\n$99999999999", "*1\r\n$-3", "*1\r\n:1", "SET \"c 1"] {
        let mut stranger = connect(&port);
        stranger.check(malformed, "-ERR Protocol error");
        assert_eq!(stranger.reply(), "");
    }
    assert_eq!(connect(&port).ask("POST / HTTP/1.1\nSET c 1"), "+OK ");
    client.check("KEYS *", "*3 $1 a $1 b $1 k");
    assert_eq!(alone.call(&["get", "k"]).text(), "2");

    let mut listener = connect(&port);
    listener.check("SUBSCRIBE __keyspace@0__:e", "*3 $9 subscribe");
    client.check("SET e 1 PX 10", "+OK");
    assert!(listener.reply().ends_with(":e $3 set") && listener.reply().ends_with(":e $7 expired"));
    client.ask(&(0..1_500).map(|key| format!("SET {key} x")).collect::<Vec<_>>().join("\n"));
    client.check("DBSIZE\nFLUSHDB\nDBSIZE", ":1503 +OK :0");
}

/// jedis#3187, go-redis#1121: clients send again what is not answered in time.
#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_one_map_and_answers_without_a_majority() {
    let mut cluster = Cluster::start(&["--redis", "127.0.0.1:0"]).await;
    cluster.call(&["add", "n", "0"]).code(0);
    let log = |id| std::fs::read_to_string(cluster.dir.path().join(format!("node-{id}.log"))).unwrap();
    let ports = [1, 2, 3].map(|id| log(id).split_once(SPEAKS).unwrap().1.lines().next().unwrap().to_owned());
    let count = |port: String| {
        std::thread::spawn(move || {
            let mut client = connect(&port);
            [(); 10].map(|()| client.ask("MULTI\nINCR n\nEXPIRE n 900\nEXEC"))
        })
    };
    let replies = ports.clone().map(count).map(|thread| thread.join().unwrap()).concat();
    let [done, unknown] =
        ["*2", "unknown outcome"].map(|words| replies.iter().filter(|reply| reply.contains(words)).count());
    let sum: usize = cluster.call(&["get", "n"]).text().parse().unwrap();
    assert!(done > 10 && (done..=done + unknown).contains(&sum), "{sum} of {replies:?}");
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    connect(&ports[0]).check("GET n", "-TRYAGAIN not done");
}

#[test]
fn strangers_need_a_password_and_beyond_loopback_tls() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    std::fs::write(path("password"), "\u{feff}sesame\r\n").unwrap();
    let password = ["--redis-password-file", &path("password")];
    let open =
        raftmap(&["serve", "--redis", "0.0.0.0:0", "--dir", &path("data")]).args(password).output().unwrap();
    assert!(Ended::of(open).code(2).stderr.contains("needs TLS") && !dir.path().join("data").exists());

    let (_alone, port) = start(&password);
    let mut client = connect(&port);
    for refused in ["SET a 1\nSET b 1", "HELLO 3", "MULTI", "PSUBSCRIBE *"] {
        client.check(refused, "-NOAUTH");
    }
    client.check("AUTH root sesame", "-WRONGPASS");
    client.check("AUTH sesam", "-WRONGPASS");
    client.check("AUTH sesame\nDBSIZE\nRESET\nDBSIZE", "+OK :0 +RESET -NOAUTH");

    if installed("redis-cli", &["--version"]) {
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
}

#[test]
fn clients_of_others_work() {
    let (_alone, port) = start(&[]);
    if installed("redis-cli", &["--version"]) {
        assert_eq!(tool("redis-cli", &["-3", "-p", &port, "SET", "cli", "1"]).code(0).text(), "OK\n");
        assert_eq!(tool("redis-cli", &["-p", &port, "--scan"]).code(0).text(), "cli\n");
        // redis#7310: it asks for settings first.
        let tests = "ping,set,get,incr,mset";
        let measured =
            tool("redis-benchmark", &["-p", &port, "-t", tests, "-n", "200", "-c", "4", "-P", "4", "--csv"])
                .code(0);
        assert_eq!((measured.text().lines().count(), &*measured.stderr), (7, ""));
    }
    let python = std::env::var("PYTHON").unwrap_or("python3".into());
    if installed(&python, &["-c", "import redis"]) {
        tool(&python, &["-c", include_str!("redis_client.py"), &port]).code(0);
    }
    if installed("ruby", &["-e", "require 'redis'"]) {
        tool("ruby", &["-e", include_str!("redis_client.rb"), &port]).code(0);
    }
}

#[test]
fn a_client_that_reads_gets_more_replies_to_one_pipeline_than_may_wait() {
    let (alone, port) = start(&[]);
    let part = "x".repeat(100_000);
    (0..10).for_each(|_| _ = alone.call(&["append", "large", &part]).code(0));
    let mut client = connect(&port);
    client.0.get_mut().write_all(format!("{}QUIT\r\n", "GET large\r\n".repeat(40)).as_bytes()).unwrap();
    let mut replies = Vec::new();
    client.0.read_to_end(&mut replies).unwrap();
    assert!(replies.len() > 40_000_000 && replies.ends_with(b"+OK\r\n"), "{} bytes", replies.len());
}
