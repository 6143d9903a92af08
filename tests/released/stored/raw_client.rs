//! A client that sends raw protocol messages, because a `Clerk` never retries a request that was answered.

use std::net::SocketAddr;

use bytes::Bytes;
use raftmap::errors::Aborted;
use raftmap::kv::{RequestId, SessionId, Transact, Write};
use raftmap::net::{ClientConnection, ClientEndpoint, Identity, ReplyHandler, TransportLimits};
use raftmap::results::Command;
use raftmap::wire::client::{
    ClientHello, Refusal, Request, RequestBody, ResponseBody, ServerWelcome, decode_response, encode_request,
};
use raftmap::wire::pack::split_packed_client_frame;
use raftmap::{Condition, Transacted, Transaction};
use support::{Cluster, DEADLINE, eventually, within_deadline};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::fixtures::contents::{Append, Commit};

struct ReplyForwarder(mpsc::UnboundedSender<Bytes>);

impl ReplyHandler for ReplyForwarder {
    fn reply(&mut self, payload: Bytes) {
        if let Some(messages) = split_packed_client_frame(&payload) {
            for message in messages {
                let _gone = self.0.send(payload.slice_ref(message.unwrap()));
            }
        } else if ServerWelcome::decode_notice(&payload).is_none() {
            let _gone = self.0.send(payload);
        }
    }

    fn closed(&mut self, _reason: String) {}
}

pub(crate) struct RawClient<'a> {
    cluster: &'a Cluster,
    /// To the last known leader. It is kept, because handshakes are slow in a debug build.
    link: Option<RawConnection>,
}

struct RawConnection {
    connection: ClientConnection,
    replies: mpsc::UnboundedReceiver<Bytes>,
    _endpoint: ClientEndpoint,
}

impl<'a> RawClient<'a> {
    pub(crate) fn new(cluster: &'a Cluster) -> Self {
        Self { cluster, link: None }
    }

    /// A session, by its number.
    pub(crate) async fn open_session(&mut self) -> u64 {
        match self.request_from_leader(RequestBody::Open).await {
            Ok(ResponseBody::Opened { session }) => session.0,
            other => panic!("{other:?}"),
        }
    }

    /// Executed now or before; numbers below `acked_below` were answered.
    pub(crate) async fn append(
        &mut self,
        append: &Append,
        acked_below: u64,
    ) -> Result<ResponseBody, Refusal> {
        let Append { session, sequence, key, value, version: _, length: _ } = append.clone();
        let command = Command::Append { key: key.into(), value: value.into() };
        self.request_from_leader(RequestBody::Write(Write {
            id: RequestId { session: SessionId(session), sequence, acked_below },
            command,
        }))
        .await
    }

    /// Sends `commit`'s transaction, executed now or before, and returns `commit` with the index and reply that came back.
    pub(crate) async fn commit(&mut self, commit: &Commit, acked_below: u64) -> Commit {
        let Commit { session, sequence, present, counter, index: _, reply: _ } = commit.clone();
        let transaction = Transaction::new().when(Condition::present(present)).add(counter, 7);
        let transact =
            Transact { id: RequestId { session: SessionId(session), sequence, acked_below }, transaction };
        let answer = self.request_from_leader(RequestBody::Transact(transact)).await;
        let Ok(ResponseBody::Transacted { index, result }) = answer else { panic!("{commit:?}: {answer:?}") };
        let reply = match result {
            Ok(Transacted::Done { version, number }) => format!("done {version} {number}"),
            Ok(Transacted::Unmet { condition, current }) => format!("unmet {condition} {current}"),
            Err(Aborted { step, why }) => format!("aborted {step} {why:?}"),
        };
        Commit { index: index.0, reply, ..commit.clone() }
    }

    /// Uses up a sequence number, as a client of 0.9.0 does for a write of `key` that is in doubt.
    pub(crate) async fn cancel(&mut self, session: u64, sequence: u64, key: &str, acked_below: u64) {
        let id = RequestId { session: SessionId(session), sequence, acked_below };
        let transaction = Transaction::new().when(Condition::at(key, u64::MAX));
        self.request_from_leader(RequestBody::Transact(Transact { id, transaction })).await.unwrap();
    }

    /// Asks the leader, until there is an answer that stands.
    async fn request_from_leader(&mut self, body: RequestBody) -> Result<ResponseBody, Refusal> {
        let answer = async || match self.try_request(body.clone()).await {
            refused @ (None | Some(Err(Refusal::NotLeader { .. } | Refusal::Lost | Refusal::Busy))) => {
                self.link = None;
                Err(refused)
            }
            Some(answer) => Ok(answer),
        };
        eventually(&format!("an answer to {body:?}"), answer).await
    }

    /// `None`: the connection did not stand, or not for long enough.
    async fn try_request(&mut self, body: RequestBody) -> Option<Result<ResponseBody, Refusal>> {
        if self.link.is_none() {
            self.link = self.connect(self.cluster.addresses[&self.cluster.leader().await]).await;
        }
        let link = self.link.as_mut()?;
        link.connection.send(&[encode_request(&Request { id: 7, body }).unwrap()]).ok()?;
        let response = decode_response(&within_deadline(link.replies.recv()).await?).unwrap();
        assert_eq!(response.id, 7);
        Some(response.body)
    }

    async fn connect(&self, server: SocketAddr) -> Option<RawConnection> {
        let identity = Identity::load(&self.cluster.options().identity.unwrap()).unwrap();
        let endpoint = ClientEndpoint::new(identity, TransportLimits::default(), &Handle::current()).unwrap();
        let (sender, replies) = mpsc::unbounded_channel();
        let hello = ClientHello::CURRENT.encode().unwrap();
        let connection = endpoint.connect(server, hello, ReplyForwarder(sender), DEADLINE).await.ok()?;
        Some(RawConnection { connection, replies, _endpoint: endpoint })
    }
}
