//! Per-connection state (login, protocol version, `WATCH` and `MULTI`), and the dispatch of commands to their handlers.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};

use super::commands::{Command, Kind};
use super::events::Subscriptions;
use super::resp::{OK, Outcome, Parser, Refusal, Reply, Version, refusal, syntax, upper};
use super::store::Watched;
use super::{Server, keyspace, server_info};
use crate::{Change, Error};

/// The size limit of one command, and of all commands queued by `MULTI`.
const COMMAND_BYTES_MAX: usize = 4 << 20;
/// The limit on unread reply bytes. Beyond it the connection is closed.
const OUTPUT_MAX: usize = 32 << 20;
/// Replaces both limits above until the client has authenticated.
const STRANGER_BYTES_MAX: usize = 16 << 10;
/// The most pipelined commands that are batched into one transaction.
const GATHERED_MAX: usize = 256;
const WATCHED_MAX: usize = 512;
/// Replies are flushed after this time or `TURN_BYTES`, because a client that gets no reply resends its whole pipeline.
const TURN: Duration = Duration::from_millis(100);
const TURN_BYTES: usize = 1 << 20;

pub(super) struct Session {
    server: Arc<Server>,
    id: i64,
    name: Option<Bytes>,
    standing: Standing,
    version: Version,
    watched: Watched,
    multi: Option<Multi>,
    /// Parsed commands to execute one by one before more input is parsed.
    singly: VecDeque<Result<Command, Refusal>>,
    pub(super) subscriptions: Subscriptions,
    /// Replies that have not been sent yet.
    pub(super) output: BytesMut,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Stranger,
    In,
    Closed,
}

#[derive(Default)]
struct Multi {
    commands: Vec<Command>,
    bytes: usize,
    /// A command was rejected, so `EXEC` aborts.
    is_spoiled: bool,
}

impl Session {
    pub(super) fn new(server: Arc<Server>, id: i64) -> Self {
        let standing = if server.access.password.is_some() { Standing::Stranger } else { Standing::In };
        let (watched, subscriptions, output) = Default::default();
        Self {
            server,
            id,
            name: None,
            standing,
            version: Version::Two,
            watched,
            multi: None,
            singly: VecDeque::new(),
            subscriptions,
            output,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.standing != Standing::Closed
    }

    pub(super) fn is_in(&self) -> bool {
        self.standing == Standing::In
    }

    /// Executes the complete commands in `input` for one [`TURN`]. Returns whether more may remain.
    pub(super) async fn take(&mut self, parser: &mut Parser, input: &mut BytesMut) -> bool {
        let (mut gathered, replied) = (Vec::new(), self.output.len());
        let begun = Instant::now();
        while self.is_open() {
            if begun.elapsed() > TURN && gathered.is_empty() || self.output.len() > replied + TURN_BYTES {
                return true;
            }
            if let Some(command) = self.singly.pop_front() {
                self.run(command).await;
                continue;
            }
            let next = parser.next(input, if self.is_in() { COMMAND_BYTES_MAX } else { STRANGER_BYTES_MAX });
            match next.map(|words| words.map(Command::of)) {
                Ok(Some(Ok(command))) if self.may_gather(&command) && gathered.len() < GATHERED_MAX => {
                    gathered.push(command)
                }
                next => {
                    self.run_gathered(std::mem::take(&mut gathered)).await;
                    match next {
                        Ok(Some(command)) => self.singly.push_back(command),
                        Ok(None) if self.singly.is_empty() => return false,
                        Ok(None) => {}
                        Err(malformed) => {
                            while let Some(command) = self.singly.pop_front()
                                && self.is_open()
                            {
                                self.run(command).await;
                            }
                            self.close(refusal(malformed));
                        }
                    }
                }
            }
        }
        false
    }

    fn may_gather(&self, command: &Command) -> bool {
        let is_plain = self.is_in() && self.multi.is_none() && self.subscriptions.is_empty();
        is_plain && ["SET", "SETEX", "GET", "DEL"].contains(&command.name.as_str())
    }

    /// Executes a batch in one transaction, and so with one fsync. If the transaction is rejected, the commands run one by one.
    async fn run_gathered(&mut self, commands: Vec<Command>) {
        if commands.len() > 1 {
            match self.server.store.together(&commands, &Watched::default()).await {
                Ok(replies) => return self.reply_all(replies.unwrap_or_default()),
                Err(Error::TooLarge(_) | Error::Undone(_) | Error::Contended | Error::Unsupported(_)) => {}
                Err(error) => return self.reply_all(vec![Reply::Error(error.into()); commands.len()]),
            }
        }
        self.singly.extend(commands.into_iter().map(Ok));
    }

    async fn run(&mut self, command: Result<Command, Refusal>) {
        match command.and_then(|command| self.admit(command)) {
            Ok(Some(command)) => match self.carry_out(command).await {
                Ok(replies) => self.reply_all(replies),
                Err(refusal) => self.reply(Reply::Error(refusal)),
            },
            Ok(None) => self.reply(Reply::Status("QUEUED")),
            Err(refusal) => {
                self.multi.iter_mut().for_each(|multi| multi.is_spoiled = true);
                self.reply(Reply::Error(refusal));
            }
        }
    }

    /// Returns the command if it is to run now, or `None` if `MULTI` queued it.
    fn admit(&mut self, command: Command) -> Result<Option<Command>, Refusal> {
        let (name, is_in, only_listens) = (&command.name, self.is_in(), self.only_listens());
        match (command.kind, &mut self.multi) {
            (Kind::Quit | Kind::Reset, _) | (Kind::Auth | Kind::Hello, None) => {}
            _ if !is_in => return Err(Refusal("NOAUTH Authentication required.".into())),
            (Kind::Subscribe(_) | Kind::Unsubscribe(_), None) => {}
            _ if only_listens && name != "PING" => {
                return Err(refusal(format!("'{name}' is not allowed while subscribed")));
            }
            (_, None) | (Kind::Multi | Kind::Exec | Kind::Discard | Kind::Watch, _) => {}
            (Kind::Drafted(_) | Kind::Unwatch, Some(multi)) => {
                multi.bytes = multi.bytes.saturating_add(command.memory());
                if multi.bytes > COMMAND_BYTES_MAX {
                    return Err(refusal("the commands of a transaction have 4 MiB at most"));
                }
                multi.commands.push(command);
                return Ok(None);
            }
            (_, Some(_)) => return Err(refusal(format!("raftmap cannot run '{name}' inside MULTI"))),
        }
        Ok(Some(command))
    }

    /// RESP2 cannot distinguish a reply from a pushed message, so a subscribed client is restricted.
    fn only_listens(&self) -> bool {
        self.version == Version::Two && !self.subscriptions.is_empty()
    }

    async fn carry_out(&mut self, mut command: Command) -> Result<Vec<Reply>, Refusal> {
        let Server { store, cursors, .. } = &*self.server;
        let reply = match command.kind {
            Kind::Drafted(_) if self.only_listens() => {
                Reply::Array(vec![Reply::text("pong"), Reply::Bulk(command.args.pop().unwrap_or_default())])
            }
            Kind::Drafted(_) => store.one(&command).await?,
            Kind::Dbsize => Reply::count(store.clerk.len().await?),
            Kind::Keys => keyspace::keys(&store.clerk, &command).await?,
            Kind::Scan => keyspace::scan(&store.clerk, cursors, &command).await?,
            Kind::Flush => keyspace::flush(&store.clerk, &command).await?,
            Kind::Watch => self.watch(command.args).await?,
            Kind::Unwatch => self.unwatch(),
            Kind::Multi => self.multi()?,
            Kind::Exec => self.exec().await?,
            Kind::Discard => {
                self.multi.take().map(|_| self.unwatch()).ok_or_else(|| refusal("DISCARD without MULTI"))?
            }
            Kind::Subscribe(topic) => {
                return self.subscriptions.add(&store.clerk, topic, &command.args).await;
            }
            Kind::Unsubscribe(topic) => return Ok(self.subscriptions.remove(topic, command.args)),
            Kind::Auth => self.auth(&command.args)?,
            Kind::Hello => self.hello(&command.args)?,
            Kind::Client => self.client(&command)?,
            Kind::Reset => {
                *self = Self {
                    output: std::mem::take(&mut self.output),
                    ..Self::new(self.server.clone(), self.id)
                };
                Reply::Status("RESET")
            }
            Kind::Quit => {
                self.reply(OK);
                self.standing = Standing::Closed;
                return Ok(Vec::new());
            }
        };
        Ok(vec![reply])
    }

    async fn watch(&mut self, keys: Vec<Bytes>) -> Outcome {
        if self.multi.is_some() {
            return Err(refusal("WATCH inside MULTI is not allowed"));
        }
        let clerk = self.watched.clerk.get_or_insert_with(|| self.server.store.clerk.with_one_cluster());
        let found = match self.watched.versions.len() + keys.len() {
            ..=WATCHED_MAX => clerk.get_many(&keys).await.map_err(Refusal::from),
            _ => Err(refusal(format!("a connection watches {WATCHED_MAX} keys at most"))),
        };
        // A pipelined `EXEC` may follow a failed `WATCH`, and must abort: no key has this version.
        let (_, found) = found.inspect_err(|_| _ = self.watched.versions.insert("-".into(), u64::MAX))?;
        for (key, found) in keys.into_iter().zip(found) {
            self.watched.versions.entry(key).or_insert(found.map_or(0, |found| found.version));
        }
        Ok(OK)
    }

    fn unwatch(&mut self) -> Reply {
        self.watched = Watched::default();
        OK
    }

    fn multi(&mut self) -> Outcome {
        if self.multi.is_some() {
            return Err(refusal("MULTI calls can not be nested"));
        }
        self.multi = Some(Multi::default());
        Ok(OK)
    }

    async fn exec(&mut self) -> Outcome {
        let multi = self.multi.take().ok_or_else(|| refusal("EXEC without MULTI"))?;
        let watched = std::mem::take(&mut self.watched);
        if multi.is_spoiled {
            return Err(Refusal("EXECABORT Transaction discarded because of previous errors.".into()));
        }
        Ok(self.server.store.together(&multi.commands, &watched).await?.map_or(Reply::NilArray, Reply::Array))
    }

    fn auth(&mut self, words: &[Bytes]) -> Outcome {
        let Some(wanted) = self.server.access.password else {
            return Err(refusal(
                "AUTH <password> called without any password configured for the default user",
            ));
        };
        let is_right = |(password, user): (&Bytes, &[Bytes])| {
            wanted.contains(&blake3::hash(password)) && user.iter().all(|user| user == "default")
        };
        if !words.split_last().is_some_and(is_right) {
            return Err(Refusal("WRONGPASS invalid username-password pair or user is disabled.".into()));
        }
        self.standing = Standing::In;
        Ok(OK)
    }

    fn hello(&mut self, words: &[Bytes]) -> Outcome {
        let (version, mut options) = match words {
            [] => (self.version, words),
            [version, rest @ ..] if version == "2" => (Version::Two, rest),
            [version, rest @ ..] if version == "3" => (Version::Three, rest),
            _ => return Err(Refusal("NOPROTO unsupported protocol version".into())),
        };
        while let [option, rest @ ..] = options {
            options = match (upper(option).as_str(), rest) {
                ("AUTH", [user, password, rest @ ..]) => {
                    self.auth(&[user.clone(), password.clone()]).map(|_| rest)?
                }
                ("SETNAME", [name, rest @ ..]) => {
                    self.name = Some(name.clone());
                    rest
                }
                _ => return Err(syntax()),
            };
        }
        if !self.is_in() {
            return Err(Refusal("NOAUTH HELLO needs AUTH <user> <password> here".into()));
        }
        self.version = version;
        Ok(server_info::hello(version, self.id))
    }

    fn client(&mut self, command: &Command) -> Outcome {
        let ([verb], words) = command.first()?;
        match (upper(verb).as_str(), words) {
            ("ID", []) => Ok(Reply::Integer(self.id)),
            ("GETNAME", []) => Ok(Reply::value(self.name.clone())),
            ("SETNAME", [name]) => {
                self.name = Some(name.clone());
                Ok(OK)
            }
            ("SETINFO", [_, _]) => Ok(OK),
            (verb, _) => Err(refusal(format!(
                "unknown subcommand '{verb}': raftmap knows CLIENT ID, GETNAME, SETNAME, SETINFO"
            ))),
        }
    }

    /// Publishes changes. If events were missed, closes the connection, as the protocol has no other way to report a gap.
    pub(super) fn announce(&mut self, changes: Option<Vec<Change>>) {
        match changes {
            Some(changes) => {
                changes.iter().for_each(|change| self.reply_all(self.subscriptions.messages(change)))
            }
            None => self.close(refusal("keyspace events were missed: read the keys again")),
        }
    }

    fn reply_all(&mut self, replies: Vec<Reply>) {
        replies.into_iter().for_each(|reply| self.reply(reply));
    }

    fn reply(&mut self, reply: Reply) {
        if self.is_open() {
            reply.write(self.version, &mut self.output);
        }
        if self.output.len() > if self.is_in() { OUTPUT_MAX } else { STRANGER_BYTES_MAX } {
            self.close(refusal("unknown outcome: too many replies wait to be read, send less at once"));
        }
    }

    fn close(&mut self, why: Refusal) {
        if std::mem::replace(&mut self.standing, Standing::Closed) != Standing::Closed {
            Reply::Error(why).write(self.version, &mut self.output);
        }
    }
}
