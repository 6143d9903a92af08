//! Every Redis command of 0.2.0 with each of its options, through `raftmap serve --redis`.

use std::fs;

use super::fixtures::v0_2;
use super::resp::play_redis_script;

/// As `resp::play_redis_script` reads it. Dates are in the year 2200, or long past.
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
async fn every_released_redis_command_replies_as_before() {
    let folder = v0_2::unpack();
    let password = folder.path().join("password");
    fs::write(&password, "secret\n").unwrap();
    play_redis_script(folder.path(), &["--redis-password-file", password.to_str().unwrap()], SCRIPT).await;
}
