//! Every Redis command and flag that 0.3.0 added, through `raftmap serve --redis`.

use super::fixtures::v0_3;
use super::resp::play_redis_script;

const FLAGS: &[&str] = &["--redis-prefix", "zero/,one/", "--redis-advertise", "localhost:7005"];

/// As `resp::play_redis_script` reads it. Arguments are split at spaces, so the Lua has none.
const SCRIPT: &str = "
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
async fn every_released_redis_command_replies_as_before() {
    let folder = v0_3::unpack();
    let (cluster, _data) = play_redis_script(folder.path(), FLAGS, SCRIPT).await;
    let found = cluster.clerk().get_many(["zero/a", "one/a"]).await.unwrap().1;
    assert!(found.into_iter().map(|found| found.unwrap().value).eq(["1.75", "other"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_scripts_can_be_turned_off() {
    let folder = v0_3::unpack();
    play_redis_script(
        folder.path(),
        &["--redis-no-scripts"],
        "\n    EVAL return(1) 0 -> -ERR…\n    QUIT -> +OK",
    )
    .await;
}
