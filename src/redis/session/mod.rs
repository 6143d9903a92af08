//! Per-connection state, and the dispatch of commands to their handlers.

mod login;
mod multi;
mod pipeline;
mod subscribing;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use self::multi::Multi;
use super::Server;
use super::commands::{Command, CommandKind};
use super::events::Subscriptions;
use super::handlers::sentinel::{Endpoint, sentinel};
use super::handlers::{keyspace, server_info};
use super::reply::{CommandResult, ErrorReply, OK, Reply, RespVersion, err_reply};
use super::resp::parse_integer_arg;
use super::store::{DatabaseStore, WatchedKeys};

/// The size limit of one command, and of all commands queued by `MULTI`.
const COMMAND_BYTES_MAX: usize = 4 << 20;
/// The limit on unread reply bytes. Beyond it the connection is closed.
const OUTPUT_MAX: usize = 32 << 20;
/// Replaces both limits above until the client has authenticated.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;

pub(super) struct Session {
    server: Arc<Server>,
    id: i64,
    own: Endpoint,
    name: Option<Bytes>,
    login_state: LoginState,
    version: RespVersion,
    /// An index into `server.stores`.
    database: usize,
    watched: WatchedKeys,
    multi: Option<Multi>,
    /// Parsed commands to execute one by one before more input is parsed.
    singly: VecDeque<Result<Command, ErrorReply>>,
    /// The deadline of the next reply.
    end: Instant,
    /// Set by a timeout: until this time, the rest of the pipeline is refused.
    late_until: Option<Instant>,
    pub(super) subscriptions: Subscriptions,
    /// Replies that have not been sent yet.
    pub(super) output: BytesMut,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LoginState {
    Unauthenticated,
    Authenticated,
    Closed,
}

impl Session {
    pub(super) fn new(server: Arc<Server>, id: i64, own: Endpoint) -> Self {
        Self {
            id,
            own,
            name: None,
            login_state: if server.access.password.is_some() {
                LoginState::Unauthenticated
            } else {
                LoginState::Authenticated
            },
            version: RespVersion::Two,
            database: 0,
            watched: WatchedKeys::default(),
            multi: None,
            singly: VecDeque::new(),
            end: Instant::now() + server.stores[0].deadline,
            late_until: None,
            subscriptions: Subscriptions::new(server.stores[0].database.subscriber_counts.clone()),
            output: BytesMut::new(),
            server,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.login_state != LoginState::Closed
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.login_state == LoginState::Authenticated
    }

    fn current_database(&self) -> &DatabaseStore {
        &self.server.stores[self.database]
    }

    async fn run_and_reply(&mut self, command: Result<Command, ErrorReply>) {
        match command.and_then(|command| self.admit_or_queue(command)) {
            Ok(Some(command)) => match self.dispatch(command).await {
                Ok(Some(reply)) => self.reply(reply),
                Ok(None) => {}
                Err(refusal) => {
                    self.refuse_pipeline_if_timeout(&refusal);
                    self.reply(Reply::Error(refusal));
                }
            },
            Ok(None) => self.reply(Reply::Status("QUEUED")),
            Err(refusal) => {
                self.multi.iter_mut().for_each(Multi::mark_aborted);
                self.reply(Reply::Error(refusal));
            }
        }
        self.end = Instant::now() + self.current_database().deadline;
    }

    /// Returns the command if it is to run now, or `None` if `MULTI` queued it.
    fn admit_or_queue(&mut self, command: Command) -> Result<Option<Command>, ErrorReply> {
        let (name, is_authenticated, is_subscriber_only) =
            (command.name, self.is_authenticated(), self.is_subscriber_only());
        let lacks_lua = command.kind.needs_lua() && !self.current_database().runs_scripts();
        let leaves_database = matches!(command.kind, CommandKind::Select)
            && self.parse_database_number(&command).is_ok_and(|database| database != self.database);
        match (command.kind, &mut self.multi) {
            (CommandKind::Quit | CommandKind::Reset, _) | (CommandKind::Auth | CommandKind::Hello, None) => {}
            _ if !is_authenticated => return Err(ErrorReply("NOAUTH Authentication required.".into())),
            (CommandKind::Subscribe(_) | CommandKind::Unsubscribe(_) | CommandKind::Ping, None) => {}
            _ if is_subscriber_only => {
                return Err(err_reply(format!("'{name}' is not allowed while subscribed")));
            }
            _ if lacks_lua => {
                return Err(err_reply(format!(
                    "unknown command '{name}': this listener runs no scripts; take a lock by SET key token NX PX ms, release it \
                     by DELEX key IFEQ token"
                )));
            }
            (_, multi) if leaves_database && (multi.is_some() || !self.watched.versions.is_empty()) => {
                return Err(err_reply("raftmap cannot change the database after WATCH or MULTI"));
            }
            (_, None)
            | (CommandKind::Multi | CommandKind::Exec | CommandKind::Discard | CommandKind::Watch, _) => {}
            (_, Some(multi)) => return multi.queue(command).map(|()| None),
        }
        Ok(Some(command))
    }

    /// RESP2 cannot distinguish a reply from a pushed message, so a subscribed client is restricted.
    fn is_subscriber_only(&self) -> bool {
        self.version == RespVersion::Two && !self.subscriptions.is_empty()
    }

    /// Returns the reply, unless the command has written its own.
    async fn dispatch(&mut self, mut command: Command) -> Result<Option<Reply>, ErrorReply> {
        let reply = match command.kind {
            CommandKind::Read(_) | CommandKind::Write(_) | CommandKind::Eval => {
                self.database_unless_timed_out()?.execute_one(&command, self.end).await?
            }
            CommandKind::Script => self.current_database().execute_one(&command, self.end).await?,
            CommandKind::Local(run) => run(&command)?,
            CommandKind::Dbsize => {
                Reply::count(keyspace::count_keys(&self.database_unless_timed_out()?.clerk).await?)
            }
            CommandKind::Keys => keyspace::keys(&self.database_unless_timed_out()?.clerk, &command).await?,
            CommandKind::Scan => {
                keyspace::scan(&self.database_unless_timed_out()?.clerk, &self.server.cursors, &command)
                    .await?
            }
            CommandKind::Flush => self.flush(&command).await?,
            CommandKind::Watch => self.watch(command.args).await?,
            CommandKind::Unwatch => self.unwatch(),
            CommandKind::Multi => self.multi()?,
            CommandKind::Exec => self.exec(&command).await?,
            CommandKind::Discard => self.discard()?,
            CommandKind::Subscribe(topic) => {
                return self.subscribe(topic, &command.args).await.map(|()| None);
            }
            CommandKind::Unsubscribe(topic) => {
                self.unsubscribe(topic, command.args).await;
                return Ok(None);
            }
            CommandKind::Ping if self.is_subscriber_only() => {
                self.check_quorum().await?;
                Reply::Array(vec![Reply::text("pong"), Reply::Bulk(command.args.pop().unwrap_or_default())])
            }
            CommandKind::Ping => self.check_quorum().await.and(server_info::ping(&command))?,
            CommandKind::Info => self.info(&command).await?,
            CommandKind::Role => self.check_quorum().await.map(|()| server_info::role())?,
            CommandKind::Sentinel => {
                let quorum = self.check_quorum().await;
                sentinel(&command, &self.own, quorum)?
            }
            CommandKind::Select => {
                self.database = self.parse_database_number(&command)?;
                OK
            }
            CommandKind::Config => server_info::config(&command, self.server.stores.len())?,
            CommandKind::Auth => self.auth(&command.args)?,
            CommandKind::Hello => self.hello(&command.args)?,
            CommandKind::Client => self.client(&command)?,
            CommandKind::Reset => {
                self.push_pending_messages().await;
                if !self.is_open() {
                    return Ok(None);
                }
                let fresh = Self::new(self.server.clone(), self.id, self.own.clone());
                *self = Self { output: std::mem::take(&mut self.output), ..fresh };
                Reply::Status("RESET")
            }
            CommandKind::Quit => {
                self.reply(OK);
                self.close_after_replies();
                return Ok(None);
            }
        };
        Ok(Some(reply))
    }

    /// The database that `SELECT` names.
    fn parse_database_number(&self, command: &Command) -> Result<usize, ErrorReply> {
        let ([database], _) = command.split_args()?;
        let database =
            usize::try_from(parse_integer_arg(database)?).ok().filter(|at| *at < self.server.stores.len());
        database.ok_or_else(|| err_reply("DB index is out of range: each --redis-prefix makes one database"))
    }

    async fn flush(&mut self, command: &Command) -> CommandResult {
        let own = std::slice::from_ref(self.database_unless_timed_out()?);
        for store in if command.name == "FLUSHALL" { &self.server.stores } else { own } {
            keyspace::flush(&store.clerk, command).await?;
        }
        Ok(OK)
    }

    async fn check_quorum(&mut self) -> Result<(), ErrorReply> {
        self.database_unless_timed_out()?;
        let confirmed = self.server.health.confirm_quorum(self.end).await;
        confirmed.map_err(ErrorReply::from).inspect_err(|refusal| self.refuse_pipeline_if_timeout(refusal))
    }

    async fn info(&mut self, command: &Command) -> CommandResult {
        let has_quorum = self.check_quorum().await.is_ok();
        server_info::info(command, &self.server.stores, has_quorum).await
    }

    fn reply_all(&mut self, replies: Vec<Reply>) {
        replies.into_iter().for_each(|reply| self.reply(reply));
    }

    fn reply(&mut self, reply: Reply) {
        if self.is_open() {
            reply.encode(self.version, &mut self.output);
        }
        if self.output.len() > if self.is_authenticated() { OUTPUT_MAX } else { UNAUTHENTICATED_BYTES_MAX } {
            self.close_with_error(err_reply(
                "unknown outcome: too many replies wait to be read, send less at once",
            ));
        }
    }

    /// Ends the connection behind the replies so far.
    fn close_after_replies(&mut self) {
        self.login_state = LoginState::Closed;
    }

    fn close_with_error(&mut self, why: ErrorReply) {
        if std::mem::replace(&mut self.login_state, LoginState::Closed) != LoginState::Closed {
            Reply::Error(why).encode(self.version, &mut self.output);
        }
    }
}
