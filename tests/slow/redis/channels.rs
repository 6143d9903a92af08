//! `PUBLISH` and subscriptions.

use support::eventually_blocking;

use super::{LONG_DEADLINE_FLAGS, RedisClient, connect, start, start_three};

#[tokio::test(flavor = "multi_thread")]
async fn messages_reach_the_subscribers_of_every_member_in_order() {
    let (_cluster, ports) = start_three(&LONG_DEADLINE_FLAGS).await;
    let [mut near, mut far, mut by_pattern] = ports.each_ref().map(|port| connect(port));
    near.assert_replies_start_with("SUBSCRIBE news", "*3 $9 subscribe $4 news :1");
    far.assert_replies_start_with("SUBSCRIBE news", "*3 $9 subscribe $4 news :1");
    by_pattern.assert_replies_start_with("PSUBSCRIBE *", "*3 $10 psubscribe");

    let mut client = connect(&ports[0]);
    client.assert_replies_start_with("PUBLISH news 1\nPUBLISH news 2", ":1 :1");
    client.assert_replies_start_with("MULTI\nPUBLISH news never\nNOSUCH\nEXEC", "+OK +QUEUED -ERR");
    client.assert_replies_start_with(r#"EVAL "redis.call('publish', 'news', 'never') error()" 0"#, "-ERR");
    client.assert_replies_start_with("MULTI\nPUBLISH news 3\nEXEC", "+OK +QUEUED *1 :1");
    client.assert_replies_start_with(r#"EVAL "return redis.call('publish', 'news', 4)" 0"#, ":1");
    client.assert_replies_start_with("DBSIZE\nKEYS *\nSCAN 0", ":1 *1 $1 n *2 $1 0 *1 $1 n");
    for n in 1..=4 {
        assert_eq!([near.reply(), far.reply()], [(); 2].map(|()| format!("*3 $7 message $4 news $1 {n}")));
        assert_eq!(by_pattern.reply(), format!("*4 $8 pmessage $1 * $4 news $1 {n}"));
    }

    // The key that carries messages has no keyspace events.
    client.assert_replies_start_with("SET k 1", "+OK");
    assert!(by_pattern.reply().ends_with("__keyspace@0__:k $3 set"));
    near.assert_replies_start_with("UNSUBSCRIBE", "*3 $11 unsubscribe");
    client.assert_replies_start_with("PUBLISH news 5", ":0");
}

/// Subscribes to one channel between two messages, and unsubscribes after a third. The subscriber has another subscription, so
/// its watch runs throughout. Returns the payloads that it got, or `None` if it was disconnected.
fn subscribe_between_messages(
    publisher: &mut RedisClient,
    subscriber: &mut RedisClient,
    round: usize,
) -> Option<Vec<String>> {
    let (begin, end, name) = [
        ("SUBSCRIBE", "UNSUBSCRIBE news", "news"),
        ("PSUBSCRIBE", "PUNSUBSCRIBE", "n*"),
        ("SUBSCRIBE", "RESET", "news"),
        ("SUBSCRIBE", "UNSUBSCRIBE __keyspace@0__:news", "__keyspace@0__:news"),
    ][round % 4];
    let mut publish = |payload: &str, write: &str| match name.contains("keyspace") {
        true => publisher.assert_replies_start_with(write, ":"),
        false => publisher.assert_replies_start_with(&format!("PUBLISH news {payload}"), ":"),
    };
    let is_open = |reply: &String| !reply.is_empty() && !reply.contains("were missed");
    Some(subscriber.pipeline("SUBSCRIBE other __keyspace@0__:other")).filter(is_open)?;
    Some(subscriber.reply()).filter(is_open)?;
    publish("set", "INCR news");
    let confirmation = Some(subscriber.pipeline(&format!("{begin} {name}"))).filter(is_open)?;
    assert!(confirmation.contains("subscribe"), "{confirmation}");
    publish("del", "DEL news");
    let (mut payloads, mut push) = (Vec::new(), subscriber.pipeline(end));
    while Some(&push).filter(|push| is_open(push))?.contains("message") {
        payloads.extend(push.rsplit(' ').next().map(String::from));
        push = subscriber.reply();
    }
    Some(payloads)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_subscriber_gets_exactly_what_was_published_while_it_was_subscribed() {
    let (mut cluster, ports) = start_three(&LONG_DEADLINE_FLAGS).await;
    let check = |ports: &[&String], subscribers: &mut [RedisClient], may_disconnect: bool| {
        for (at, subscriber) in subscribers.iter_mut().enumerate() {
            let mut publisher = connect(ports[(at + 1) % ports.len()]);
            for round in 0..20 {
                match subscribe_between_messages(&mut publisher, subscriber, round) {
                    Some(payloads) => assert_eq!(payloads, ["del"], "round {round}"),
                    None if may_disconnect && round == 0 => *subscriber = connect(ports[at]),
                    None => panic!("disconnected in round {round}"),
                }
            }
        }
    };
    let (mut ports, mut subscribers) =
        (Vec::from_iter(&ports), Vec::from_iter(ports.iter().map(|port| connect(port))));
    check(&ports, &mut subscribers, false);

    let leader = cluster.leader().await;
    cluster.kill(leader);
    ports.remove(leader as usize - 1);
    subscribers.remove(leader as usize - 1);
    check(&ports, &mut subscribers, true);
}

/// Nothing but the subscriber is connected, and it sends nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_quorum_disconnects_its_subscribers() {
    let (mut cluster, ports) = start_three(&[]).await;
    let subscriber = eventually_blocking("a subscription", || {
        let mut subscriber = connect(&ports[0]);
        subscriber.pipeline("SUBSCRIBE news").contains("subscribe").then_some(subscriber)
    });
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    assert_eq!(subscriber.read_to_end(), "");

    let mut late = connect(&ports[0]);
    assert_eq!(late.pipeline("SUBSCRIBE news") + &late.read_to_end(), "");
}

#[test]
fn the_work_of_matching_a_channel_pattern_is_bounded() {
    let (_alone, port) = start(&[]);
    let (mut subscriber, mut client) = (connect(&port), connect(&port));
    for n in 0..40 {
        subscriber
            .assert_replies_start_with(&format!("PSUBSCRIBE *{}b{n}", "a".repeat(500)), "*3 $10 psubscribe");
    }
    let reply = client.call(&["PUBLISH", &"c".repeat(1_024), "x"]);
    assert!(reply.starts_with("-ERR") && reply.contains("16 MiB"), "{reply}");
    client.assert_replies_start_with("PUBLISH news x", ":0");
}

#[test]
fn no_redis_command_can_write_the_key_that_carries_published_messages() {
    let (_alone, port) = start(&[]);
    let mut client = connect(&port);
    for command in ["SET", "APPEND", "INCRBY", "DECRBY"] {
        let reply = client.call(&[command, "__raftmap__:published", "1"]);
        assert!(reply.starts_with("-ERR") && reply.contains("reserved"), "{reply}");
    }
}
