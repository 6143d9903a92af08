//! `PUBLISH`.

use super::{PATIENT, connect, start, start_three};

#[tokio::test(flavor = "multi_thread")]
async fn messages_reach_the_subscribers_of_every_member_in_order() {
    let (_cluster, ports) = start_three(&PATIENT).await;
    let [mut near, mut far, mut by_pattern] = ports.each_ref().map(|port| connect(port));
    near.check("SUBSCRIBE news", "*3 $9 subscribe $4 news :1");
    far.check("SUBSCRIBE news", "*3 $9 subscribe $4 news :1");
    by_pattern.check("PSUBSCRIBE *", "*3 $10 psubscribe");

    let mut client = connect(&ports[0]);
    client.check("PUBLISH news 1\nPUBLISH news 2", ":1 :1");
    client.check("MULTI\nPUBLISH news never\nNOSUCH\nEXEC", "+OK +QUEUED -ERR");
    client.check(r#"EVAL "redis.call('publish', 'news', 'never') error()" 0"#, "-ERR");
    client.check("MULTI\nPUBLISH news 3\nEXEC", "+OK +QUEUED *1 :1");
    client.check(r#"EVAL "return redis.call('publish', 'news', 4)" 0"#, ":1");
    client.check("DBSIZE\nKEYS *\nSCAN 0", ":1 *1 $1 n *2 $1 0 *1 $1 n");
    for n in 1..=4 {
        assert_eq!([near.reply(), far.reply()], [(); 2].map(|()| format!("*3 $7 message $4 news $1 {n}")));
        assert_eq!(by_pattern.reply(), format!("*4 $8 pmessage $1 * $4 news $1 {n}"));
    }

    // The key that carries messages has no keyspace events.
    client.check("SET k 1", "+OK");
    assert!(by_pattern.reply().ends_with("__keyspace@0__:k $3 set"));
    near.check("UNSUBSCRIBE", "*3 $11 unsubscribe");
    client.check("PUBLISH news 5", ":0");
}

#[test]
fn the_matching_of_a_channel_is_bounded() {
    let (_alone, port) = start(&[]);
    let (mut subscriber, mut client) = (connect(&port), connect(&port));
    for n in 0..40 {
        subscriber.check(&format!("PSUBSCRIBE *{}b{n}", "a".repeat(500)), "*3 $10 psubscribe");
    }
    let reply = client.call(&["PUBLISH", &"c".repeat(1_024), "x"]);
    assert!(reply.starts_with("-ERR") && reply.contains("16 MiB"), "{reply}");
    client.check("PUBLISH news x", ":0");
}

#[test]
fn no_command_writes_the_key_that_carries_messages() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    for command in ["SET", "APPEND"] {
        let reply = client.call(&[command, "__raftmap__:published", "x"]);
        assert!(reply.starts_with("-ERR") && reply.contains("reserved"), "{reply}");
    }
}
