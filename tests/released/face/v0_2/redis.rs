//! Every Redis command of 0.2.0 with each of its options, through `raftmap serve --redis`.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::cluster::{Cluster, Kind, PATIENCE, Program};
use super::fixtures::v0_2::{self, MEMBERS};

/// `COMMAND -> REPLY`, in order, on one connection. A reply is written as `Connection::reply` renders it, and `…` ends it early.
/// A line without a command is a pushed message. Dates are in the year 2200, or long past.
const SCRIPT: &str = "
    GET a -> -NOAUTH…
    AUTH wrong -> -WRONGPASS…
    AUTH secret -> +OK
    AUTH default secret -> +OK
    PING -> +PONG
    PING hello -> hello
    ECHO hello -> hello
    SELECT 0 -> +OK
    SELECT 1 -> -ERR…
    CLIENT SETNAME me -> +OK
    CLIENT GETNAME -> me
    CLIENT ID -> :…
    CLIENT SETINFO LIB-NAME test -> +OK
    CONFIG GET append* -> *[appendfsync always appendonly yes]
    CONFIG GET maxmemory* databases -> *[databases 1 maxmemory 0 maxmemory-policy noeviction]
    CONFIG GET notify-keyspace-events save -> *[notify-keyspace-events g$xKE save ]
    INFO -> # Server\r\nredis_version:…
    COMMAND -> *[…

    SET a 1 -> +OK
    SET a 2 NX -> nil
    SET a 2 XX GET -> 1
    SET a 3 IFEQ 2 -> +OK
    SET a 4 IFNE 3 -> nil
    GET a -> 3
    SETNX a 5 -> :0
    MSET b hello c 1 -> +OK
    MSETNX c 2 d 2 -> :0
    MGET a b d -> *[3 hello nil]
    APPEND b ! -> :6
    SETRANGE b 0 j -> :6
    GETRANGE b 0 3 -> jell
    STRLEN b -> :6
    EXISTS a b d -> :2
    TYPE a -> +string
    GETSET a 10 -> 3
    INCR a -> :11
    DECR a -> :10
    INCRBY a 5 -> :15
    DECRBY a 20 -> :-5
    INCR b -> -ERR…
    GETDEL a -> -5

    COPY b d -> :1
    COPY c d DB 0 REPLACE -> :1
    RENAME d e -> +OK
    RENAMENX e c -> :0
    DBSIZE -> :3
    KEYS [bc] -> *[b c]
    SCAN 0 MATCH e* COUNT 100 TYPE string -> *[0 *[e]]
    DELEX e IFNE 1 -> :0
    DELEX e IFEQ 1 -> :1
    DELIFEQ c 2 -> :0
    DELEX c -> :1
    UNLINK b -> :1
    DEL b -> :0

    SETEX a 5500 v -> +OK
    TTL a -> :5…
    PSETEX a 6500000 v -> +OK
    PTTL a -> :6…
    SET a v EX 7500 -> +OK
    SET a w KEEPTTL -> +OK
    TTL a -> :7…
    SET a v PX 8500000 -> +OK
    TTL a -> :8…
    GETEX a PERSIST -> v
    TTL a -> :-1
    EXPIRE a 5500 XX -> :0
    EXPIRE a 5500 NX -> :1
    PEXPIRE a 1000 GT -> :0
    PEXPIRE a 4500000 LT -> :1
    TTL a -> :4…
    GETEX a EX 3500 -> v
    TTL a -> :3…
    SET a v EXAT 7258118400 -> +OK
    PERSIST a -> :1
    SET a v PXAT 7258118400000 -> +OK
    EXPIREAT a 7258118400 -> :1
    PEXPIREAT a 1 -> :1
    TTL a -> :-2

    WATCH a -> +OK
    MULTI -> +OK
    SET a 1 -> +QUEUED
    INCR a -> +QUEUED
    EXEC -> *[+OK :2]
    WATCH a -> +OK
    SET a 3 -> +OK
    MULTI -> +OK
    EXEC -> nil
    WATCH a -> +OK
    UNWATCH -> +OK
    MULTI -> +OK
    DEL a -> +QUEUED
    DISCARD -> +OK
    FLUSHDB SYNC -> +OK
    SET a 1 -> +OK
    FLUSHALL ASYNC -> +OK
    DBSIZE -> :0

    HELLO 2 -> *[server raftmap version …
    HELLO 3 AUTH default secret SETNAME me -> %[server raftmap version …
    GET a -> _
    SUBSCRIBE __keyspace@0__:a -> >[subscribe __keyspace@0__:a :1]
    SET a 1 -> +OK
    -> >[message __keyspace@0__:a set]
    DEL a -> :1
    -> >[message __keyspace@0__:a del]
    UNSUBSCRIBE -> >[unsubscribe __keyspace@0__:a :0]
    PSUBSCRIBE __keyevent@0__:exp* -> >[psubscribe __keyevent@0__:exp* :1]
    SET a 1 PX 1 -> +OK
    -> >[pmessage __keyevent@0__:exp* __keyevent@0__:expired a]
    PUNSUBSCRIBE -> >[punsubscribe __keyevent@0__:exp* :0]
    RESET -> +RESET
    QUIT -> +OK
";

#[tokio::test(flavor = "multi_thread")]
async fn every_command_answers_as_before() {
    let folder = v0_2::unpack();
    let password = folder.path().join("password");
    fs::write(&password, "secret\n").unwrap();
    let mut cluster = Cluster::new(folder.path(), Kind { name: "alone", nodes: 1, ..MEMBERS });
    let flags = ["--redis", "127.0.0.1:0", "--redis-password-file", password.to_str().unwrap()];
    cluster.start_with(1, &Program::new(), &flags);
    cluster.clerk().add("cluster version 2 is needed", 1).await.unwrap();
    cluster.clerk().delete("cluster version 2 is needed").await.unwrap();

    let mut connection = Connection::to(&cluster);
    // Splits at indented lines alone: a reply may hold a line break.
    for line in SCRIPT.split("\n    ").map(|line| line.trim_matches('\n')).filter(|line| !line.is_empty()) {
        let (command, wanted) = line.split_once("-> ").unwrap();
        let reply = connection.call(command);
        let fits = wanted.strip_suffix('…').map_or(reply == wanted, |start| reply.starts_with(start));
        assert!(fits, "{command}: {reply:?}, not {wanted:?}");
    }
    assert_eq!(connection.0.read(&mut [0]).unwrap(), 0, "QUIT closes the connection");
}

struct Connection(BufReader<TcpStream>);

impl Connection {
    /// The node logs the port that it got.
    fn to(cluster: &Cluster) -> Self {
        let begun = Instant::now();
        loop {
            let logs = cluster.logs();
            let line = logs.lines().find(|line| line.contains("Redis"));
            if let Some(address) =
                line.and_then(|line| line.split(' ').find(|word| word.starts_with("127.0.0.1:")))
            {
                let stream = TcpStream::connect(address).unwrap();
                stream.set_read_timeout(Some(PATIENCE)).unwrap();
                return Self(BufReader::new(stream));
            }
            assert!(begun.elapsed() < PATIENCE, "{logs}");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Sends the command, if there is one, and reads a reply.
    fn call(&mut self, command: &str) -> String {
        let words =
            Vec::from_iter(command.split_whitespace().map(|word| format!("${}\r\n{word}\r\n", word.len())));
        if !words.is_empty() {
            self.0.get_mut().write_all(format!("*{}\r\n{}", words.len(), words.concat()).as_bytes()).unwrap();
        }
        self.reply()
    }

    /// A bulk string as it is, an aggregate as its type and its elements in brackets, RESP2's nulls as `nil`, and anything else as
    /// its line.
    fn reply(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).unwrap();
        let (kind, rest) = line.trim_end().split_at(1);
        match (kind, rest.parse::<usize>()) {
            ("$" | "*", Err(_)) => "nil".into(),
            ("$", Ok(length)) => {
                let mut bytes = vec![0; length + 2];
                self.0.read_exact(&mut bytes).unwrap();
                String::from_utf8_lossy(&bytes[..length]).into_owned()
            }
            ("*" | ">" | "%", Ok(length)) => {
                let elements = if kind == "%" { 2 * length } else { length };
                format!("{kind}[{}]", Vec::from_iter((0..elements).map(|_| self.reply())).join(" "))
            }
            _ => format!("{kind}{rest}"),
        }
    }
}
