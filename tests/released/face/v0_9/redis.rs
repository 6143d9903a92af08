//! Every Redis command with each of its options, through `raftmap serve --redis`. `resp::play_redis_script` reads the scripts.

use std::fs;

use super::fixtures::v0_9;
use super::resp::play_redis_script;

/// Dates are in the year 2200, or long past.
const STRINGS: &str = "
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

/// Arguments are split at spaces, so the Lua has none. The first number of `lrand48` after the seed 0 is 366,850,414.
const SERVER_AND_LUA: &str = "
    SET a 1.5 EXAT 7258118400 -> +OK
    INCRBYFLOAT a 0.25 -> 1.75
    EXPIRETIME a -> :72581…
    PEXPIRETIME a -> :72581…
    TIME -> *[…
    ROLE -> *[master :0 *[]]
    INFO keyspace -> # Keyspace\r\ndb0:keys=1…
    CONFIG GET databases -> *[databases 2]
    COMMAND COUNT -> :…
    COMMAND LIST -> *[…
    COMMAND INFO get -> *[*[get :2 *[+readonly] :1 :1 :1 …
    COMMAND DOCS -> *[]
    COMMAND GETKEYS MSET a 1 b 2 -> *[a b]

    SENTINEL GET-MASTER-ADDR-BY-NAME raftmap -> *[localhost 7005]
    SENTINEL MASTERS -> *[*[name raftmap ip localhost port 7005 …
    SENTINEL MASTER raftmap -> *[name raftmap ip localhost port 7005 …
    SENTINEL SENTINELS raftmap -> *[]
    SENTINEL REPLICAS raftmap -> *[]
    SENTINEL SLAVES raftmap -> *[]

    EVAL return(redis.call('incrby',KEYS[1],ARGV[1])) 1 n 7 -> :7
    EVAL_RO return(redis.pcall('get',KEYS[1])) 1 n -> 7
    SCRIPT LOAD return(1) -> 930269f31393d0be681588b6ab08dccee7d6bb67
    SCRIPT EXISTS 930269f31393d0be681588b6ab08dccee7d6bb67 -> *[:1]
    EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 0 -> :1
    EVALSHA_RO 930269f31393d0be681588b6ab08dccee7d6bb67 0 -> :1
    SCRIPT FLUSH -> +OK
    EVALSHA 930269f31393d0be681588b6ab08dccee7d6bb67 0 -> -NOSCRIPT…
    SCRIPT KILL -> -NOTBUSY…
    EVAL return{redis.status_reply('S'),redis.sha1hex(''):sub(1,4),math.floor(2.5)} 0 -> *[+S da39 :2]
    EVAL redis.log(0,'');redis.replicate_commands();return(redis.error_reply('WRONG\\32use')) 0 -> -WRONG use
    EVAL return#{table.concat,table.getn,table.insert,table.maxn,table.remove,table.sort,string.gmatch,assert} 0 -> :8
    EVAL return#{error,pcall,xpcall,pairs,ipairs,next,select,unpack,type,tonumber,tostring,rawget,setmetatable} 0 -> :13
    EVAL return(cjson.encode({a={1,cjson.null,'b'}})) 0 -> {\"a\":[1,null,\"b\"]}
    EVAL return(cjson.decode(ARGV[1]).a[2]) 0 {\"a\":[1,7]} -> :7
    EVAL return(cjson.decode('null')==cjson.null) 0 -> :1
    EVAL return(cjson.new().encode({})) 0 -> {}
    EVAL return{cjson._NAME,cjson._VERSION} 0 -> *[cjson 2.1.0]
    EVAL cjson.encode_sparse_array(true);return(cjson.encode({[20]=1})) 0 -> {\"20\":1}
    EVAL cjson.encode_number_precision(3);return(cjson.encode(1/3)) 0 -> 0.333
    EVAL cjson.encode_invalid_numbers('null');return(cjson.encode(1/0)) 0 -> null
    EVAL return{cjson.encode_max_depth(),cjson.decode_max_depth(),cjson.decode_invalid_numbers(),cjson.encode_keep_buffer()} 0 -> *[:1000 :1000 :1 :1]
    EVAL math.randomseed(0);return(math.random()*(2^31-1)+0.5) 0 -> :366850414
    EVAL math.randomseed(0);return(math.random(100)) 0 -> :18

    SELECT 1 -> +OK
    GET a -> nil
    SET a other -> +OK
    SELECT 2 -> -ERR…

    HELLO 3 -> %[server raftmap version …
    SUBSCRIBE news -> >[subscribe news :1]
    PUBLISH news hello -> :1
    -> >[message news hello]
    QUIT -> +OK
";

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_on_strings_reply_as_before() {
    let folder = v0_9::unpack();
    let password = folder.path().join("password");
    fs::write(&password, "secret\n").unwrap();
    // The empty prefix is the upgrade step for `FLUSHDB`.
    let flags = ["--redis-password-file", password.to_str().unwrap(), "--redis-prefix", ""];
    play_redis_script(folder.path(), &flags, STRINGS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn databases_sentinel_and_lua_reply_as_before() {
    let folder = v0_9::unpack();
    let flags = ["--redis-prefix", "zero/,one/", "--redis-advertise", "localhost:7005"];
    let (cluster, _data) = play_redis_script(folder.path(), &flags, SERVER_AND_LUA).await;
    let found = cluster.clerk().get_many(["zero/a", "one/a"]).await.unwrap().1;
    assert!(found.into_iter().map(|found| found.unwrap().value).eq(["1.75", "other"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_scripts_can_be_turned_off() {
    let folder = v0_9::unpack();
    play_redis_script(
        folder.path(),
        &["--redis-no-scripts"],
        "\n    EVAL return(1) 0 -> -ERR…\n    QUIT -> +OK",
    )
    .await;
}
