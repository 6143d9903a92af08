//! A client that speaks for itself, message by message: a clerk never asks again for what it was answered.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftmap::Command;
use raftmap::kv::{SessionId, Write};
use raftmap::net::{ClientEndpoint, Identity, Limits, ReplyHandler};
use raftmap::wire::client::{Answer, Ask, ClientHello, Refusal, Request, decode_response, encode_request};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::cluster::{Cluster, PATIENCE};
use super::fixtures::contents::Append;

struct Replies(mpsc::UnboundedSender<Bytes>);

impl ReplyHandler for Replies {
    fn reply(&mut self, payload: Bytes) {
        let _gone = self.0.send(payload);
    }

    fn closed(&mut self, _reason: String) {}
}

/// Asks whoever leads, until there is an answer that stands.
async fn ask(cluster: &Cluster, body: Ask) -> Result<Answer, Refusal> {
    let begun = Instant::now();
    loop {
        let leader = cluster.settle().await;
        match ask_once(cluster, cluster.addresses()[leader as usize - 1], body.clone()).await {
            None | Some(Err(Refusal::NotLeader { .. } | Refusal::Lost | Refusal::Busy)) => {
                assert!(begun.elapsed() < PATIENCE, "no answer to {body:?}\n{}", cluster.logs());
            }
            Some(answer) => return answer,
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// `None`: the connection did not stand, or not for long enough.
async fn ask_once(cluster: &Cluster, server: SocketAddr, body: Ask) -> Option<Result<Answer, Refusal>> {
    let identity = Identity::load(&cluster.identity()).unwrap();
    let endpoint = ClientEndpoint::new(identity, Limits::default(), &Handle::current()).unwrap();
    let (sender, mut replies) = mpsc::unbounded_channel();
    let hello = ClientHello::OURS.encode().unwrap();
    let connection = endpoint.connect(server, hello, Replies(sender), PATIENCE).await.ok()?;
    connection.send(&[encode_request(&Request { id: 7, body }).unwrap()]).ok()?;
    let response = decode_response(&replies.recv().await?).unwrap();
    assert_eq!(response.id, 7);
    Some(response.body)
}

/// A session, by its number.
pub(crate) async fn open(cluster: &Cluster) -> u64 {
    match ask(cluster, Ask::Open).await {
        Ok(Answer::Opened { session }) => session.0,
        other => panic!("{other:?}"),
    }
}

/// Executed now or before; numbers below `acked_below` were answered.
pub(crate) async fn append(cluster: &Cluster, append: &Append, acked_below: u64) -> Result<Answer, Refusal> {
    let Append { session, sequence, key, value, version: _, length: _ } = append.clone();
    let command = Command::Append { key: key.into(), value: value.into() };
    ask(cluster, Ask::Write(Write { session: SessionId(session), sequence, acked_below, command })).await
}
