//! The Redis listeners of a cluster serve only under the prefixes that the cluster has stored.

use raftmap::redis::{Listener, Options, listen};
use raftmap::{Clerk, InternalSpace};
use support::{DEADLINE, Nodes, eventually};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

async fn start(clerk: &Clerk, prefixes: &[&str], replaces: bool) -> Listener {
    let mut options = Options::new(([127, 0, 0, 1], 0).into());
    options.prefixes = prefixes.iter().map(ToString::to_string).collect();
    options.replace_prefixes = replaces;
    options.deadline = DEADLINE;
    listen(clerk, &options).await.unwrap()
}

/// Returns the first line of the reply, and the connection.
async fn ask(listener: &Listener) -> (String, BufReader<TcpStream>) {
    let mut stream = BufReader::new(TcpStream::connect(listener.address()).await.unwrap());
    stream.write_all(b"EXISTS color\r\n").await.unwrap();
    let mut reply = String::new();
    stream.read_line(&mut reply).await.unwrap();
    (reply, stream)
}

async fn serves(listener: &Listener) -> bool {
    let (reply, _) = ask(listener).await;
    assert!(reply.starts_with(':') || reply.contains("other prefixes"), "{reply}");
    reply.starts_with(':')
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listener_with_other_prefixes_serves_no_command_unless_it_replaces_them() {
    let nodes = Nodes::start(2).await;
    let first = start(&nodes[1], &["a/"], false).await;
    assert!(serves(&first).await);

    for (prefixes, agrees) in
        [(&[][..], false), (&["b/"], false), (&["a/", "b/"], true), (&["a/", "c/"], false), (&["a/"], true)]
    {
        assert_eq!(serves(&start(&nodes[2], prefixes, false).await).await, agrees, "{prefixes:?}");
    }
    let setting = nodes[1].internal(InternalSpace::RedisPrefixes).get("prefixes").await.unwrap();
    assert_eq!(setting.unwrap().value, b"\x01a/\0b/"[..]);
    assert!(serves(&start(&nodes[2].within("tenant/"), &[], false).await).await);

    let (_, mut open) = ask(&first).await;
    assert!(serves(&start(&nodes[2], &["new/"], true).await).await);
    let closed = support::within_deadline(open.read_line(&mut String::new())).await;
    assert_eq!(closed.unwrap_or(0), 0);
    eventually("the refusal", async || !serves(&first).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_prefixes_that_a_member_of_0_9_has_recorded_still_count() {
    let nodes = Nodes::start(1).await;
    nodes[1].internal(InternalSpace::RedisPrefixes).put("1", b"\x01a/").await.unwrap();
    assert!(!serves(&start(&nodes[1], &[], false).await).await);
    assert!(serves(&start(&nodes[1], &["a/"], false).await).await);
}
