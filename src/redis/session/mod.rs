//! The state of one Redis connection, and the dispatch of its commands.
//!
//! A [`RedisSession`] does no socket I/O: the connection's loop gives it input, and sends what it appends to `output`.
//! It has nothing to do with the client sessions by which the cluster detects retries.
//!
//! A single command takes three steps, in [`RedisSession::run_and_reply`]:
//!
//! 1. [`RedisSession::admit_command`] checks that the connection's state allows the command, or queues it in a `MULTI`.
//! 2. [`RedisSession::dispatch`] executes the command.
//! 3. [`RedisSession::reply`] encodes the reply.
//!
//! The submodules add the session's other methods: `pipeline` parses the input and batches commands, `login` handles
//! authentication, `multi` transactions, and `subscribing` subscriptions.
//!
//! Three terms come from the other modules:
//!
//! - A *pipeline* is the commands that a client sends without waiting for replies. After one of them has timed out, the
//!   session *refuses the pipeline*: each further command that needs the cluster fails at once.
//! - A *store* ([`RedisDatabaseStore`]) executes commands on the keys of one numbered database. Its `clerk` is the
//!   map's client, and its `deadline` is the time allowed for one command.
//! - `server` is the state that all connections of the listener share.

mod login;
mod multi;
mod pipeline;
mod subscribing;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use self::multi::MultiExecQueue;
use super::RedisServerState;
use super::commands::{RedisCommand, RedisCommandKind};
use super::events::PubSubSubscriptions;
use super::handlers::sentinel::{HostAndPort, sentinel};
use super::handlers::{keyspace, server_info};
use super::reply::{CommandResult, ErrorReply, OK_REPLY, RespReply, RespVersion, err_reply};
use super::resp::parse_integer_arg;
use super::store::{RedisDatabaseStore, WatchedKeys};

/// What a client is told who is refused as another user of this machine.
pub(super) const ADVICE_TO_SET_A_PASSWORD: &str = "give the node a --redis-password-file";

/// The size limit of one command, and of all commands queued by `MULTI`.
const COMMAND_BYTES_MAX: usize = 4 << 20;
/// The limit on unread reply bytes. Beyond it the connection is closed.
const UNREAD_REPLY_BYTES_MAX: usize = 32 << 20;
/// The limit on a command, and on unread replies, until the client has authenticated.
const UNAUTHENTICATED_BYTES_MAX: usize = 16 << 10;

/// The state of one client's connection.
pub(super) struct RedisSession {
    server: Arc<RedisServerState>,
    /// The connection's number, which `CLIENT ID` and `HELLO` report.
    id: i64,
    /// The address of this listener that `SENTINEL` gives to the client.
    own_address: HostAndPort,
    /// The name that the client has given itself with `SETNAME`.
    name: Option<Bytes>,
    login_state: LoginState,
    /// The protocol version of the replies, which `HELLO` changes.
    version: RespVersion,
    /// The selected database, as an index into `server.stores`.
    database: usize,
    /// The keys that the client has named in `WATCH`, with their versions at that time.
    watched: WatchedKeys,
    /// The commands that were queued since `MULTI`, or `None` outside a transaction.
    multi: Option<MultiExecQueue>,
    /// Parsed commands, or their parse errors, that must be handled one by one before more input is parsed.
    unbatched: VecDeque<Result<RedisCommand, ErrorReply>>,
    /// The time by which the client must have the next reply.
    reply_by: Instant,
    /// Set when a command times out. Until this time, or until the pipeline ends, further commands that need the
    /// cluster are refused at once.
    refusing_until: Option<Instant>,
    pub(super) subscriptions: PubSubSubscriptions,
    /// The encoded replies that have not been sent yet.
    pub(super) output: BytesMut,
}

/// Whether a connection may run commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LoginState {
    /// The client must give the password first.
    Unauthenticated,
    /// The client has given the password, or none is required.
    Authenticated,
    /// No more commands run. The connection ends once `output` is sent.
    Closed,
}

impl RedisSession {
    pub(super) fn new(server: Arc<RedisServerState>, id: i64, own_address: HostAndPort) -> Self {
        Self {
            id,
            own_address,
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
            unbatched: VecDeque::new(),
            reply_by: Instant::now() + server.stores[0].deadline,
            refusing_until: None,
            subscriptions: PubSubSubscriptions::new(server.stores[0].database.subscriber_counts.clone()),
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

    fn current_database(&self) -> &RedisDatabaseStore {
        &self.server.stores[self.database]
    }

    /// Executes or queues one command, and writes its reply. `command` is an error if it could not be parsed.
    async fn run_and_reply(&mut self, command: Result<RedisCommand, ErrorReply>) {
        match command.and_then(|command| self.admit_command(command)) {
            Ok(Some(command)) => {
                let kind = command.kind;
                match self.dispatch(command).await {
                    Ok(Some(reply)) => self.reply_to(kind, reply),
                    Ok(None) => {}
                    Err(refusal) => {
                        self.refuse_pipeline_if_timeout(&refusal);
                        self.reply_to(kind, RespReply::Error(refusal));
                    }
                }
            }
            Ok(None) => self.reply(RespReply::Status("QUEUED")),
            Err(refusal) => {
                // As in Redis, a rejected command makes the `EXEC` of its transaction fail.
                if let Some(multi) = &mut self.multi {
                    multi.mark_aborted();
                }
                self.reply(RespReply::Error(refusal));
            }
        }

        self.reply_by = Instant::now() + self.current_database().deadline;
    }

    /// Checks that the connection's state allows a command. Returns the command if it is to run now, or `None` if it
    /// was queued in a `MULTI`.
    fn admit_command(&mut self, command: RedisCommand) -> Result<Option<RedisCommand>, ErrorReply> {
        let kind = command.kind;
        let in_multi = self.multi.is_some();

        // A client can always leave, reset the connection, or log in.
        let is_leaving = matches!(kind, RedisCommandKind::Quit | RedisCommandKind::Reset);
        let is_login = matches!(kind, RedisCommandKind::Auth | RedisCommandKind::Hello);
        if is_leaving || (is_login && !in_multi) {
            return Ok(Some(command));
        }
        if !self.is_authenticated() {
            return Err(ErrorReply::new("NOAUTH Authentication required."));
        }

        // These are the only other commands that a RESP2 subscriber may send.
        let is_for_subscribers = matches!(
            kind,
            RedisCommandKind::Subscribe(_) | RedisCommandKind::Unsubscribe(_) | RedisCommandKind::Ping
        );
        if is_for_subscribers && !in_multi {
            return Ok(Some(command));
        }
        let name = command.name;
        if self.is_resp2_subscriber() {
            return Err(err_reply(format!("'{name}' is not allowed while subscribed")));
        }

        if kind.needs_lua() && !self.current_database().runs_scripts() {
            return Err(err_reply(format!(
                "unknown command '{name}': this listener runs no scripts; take a lock by SET key token NX PX ms, release it \
                 by DELEX key IFEQ token"
            )));
        }

        // A transaction and its watched keys belong to one database.
        let in_transaction = in_multi || !self.watched.versions.is_empty();
        if in_transaction && self.selects_other_database(&command) {
            return Err(err_reply("raftmap cannot change the database after WATCH or MULTI"));
        }

        // After `MULTI`, only the commands that control the transaction run at once.
        let controls_transaction = matches!(
            kind,
            RedisCommandKind::Multi
                | RedisCommandKind::Exec
                | RedisCommandKind::Discard
                | RedisCommandKind::Watch
        );
        if let Some(multi) = &mut self.multi
            && !controls_transaction
        {
            multi.queue(command)?;
            return Ok(None);
        }
        Ok(Some(command))
    }

    /// Returns whether `command` is a valid `SELECT` of another database than the current one.
    fn selects_other_database(&self, command: &RedisCommand) -> bool {
        matches!(command.kind, RedisCommandKind::Select)
            && self.parse_database_number(command).is_ok_and(|database| database != self.database)
    }

    /// Returns whether the client is subscribed and speaks RESP2. Such a client may send only a few commands, because
    /// RESP2 cannot distinguish a reply from a pushed message.
    fn is_resp2_subscriber(&self) -> bool {
        self.version == RespVersion::Two && !self.subscriptions.is_empty()
    }

    /// Executes a command. Returns its reply, or `None` if the command has written its own replies or closed the
    /// connection.
    async fn dispatch(&mut self, mut command: RedisCommand) -> Result<Option<RespReply>, ErrorReply> {
        let reply = match command.kind {
            // Keys, scripts, and commands that need no state.
            RedisCommandKind::Read(_) | RedisCommandKind::Write(_) | RedisCommandKind::Eval => {
                self.database_unless_refusing_pipeline()?.execute_one(&command, self.reply_by).await?
            }
            RedisCommandKind::Script => self.current_database().execute_one(&command, self.reply_by).await?,
            RedisCommandKind::Local(run) => run(&command)?,
            RedisCommandKind::Dbsize => {
                let store = self.database_unless_refusing_pipeline()?;
                RespReply::saturating_integer(keyspace::count_keys(&store.clerk).await?)
            }
            RedisCommandKind::Keys => {
                let store = self.database_unless_refusing_pipeline()?;
                keyspace::keys(&store.clerk, &command).await?
            }
            RedisCommandKind::Scan => {
                let store = self.database_unless_refusing_pipeline()?;
                keyspace::scan(&store.clerk, &self.server.cursors, &command).await?
            }
            RedisCommandKind::Flush => self.flushdb_or_flushall(&command).await?,

            // Transactions.
            RedisCommandKind::Watch => self.watch(command.args).await?,
            RedisCommandKind::Unwatch => self.unwatch(),
            RedisCommandKind::Multi => self.multi()?,
            RedisCommandKind::Exec => self.exec(&command).await?,
            RedisCommandKind::Discard => self.discard()?,

            // Subscriptions.
            RedisCommandKind::Subscribe(topic) => {
                return self.subscribe(topic, &command.args).await.map(|()| None);
            }
            RedisCommandKind::Unsubscribe(topic) => {
                self.unsubscribe(topic, command.args).await;
                return Ok(None);
            }

            // The server's health and role.
            RedisCommandKind::Ping if self.is_resp2_subscriber() => {
                self.check_quorum().await?;
                RespReply::Array(vec![
                    RespReply::bulk_string("pong"),
                    RespReply::Bulk(command.args.pop().unwrap_or_default()),
                ])
            }
            RedisCommandKind::Ping => self.check_quorum().await.and(server_info::ping(&command))?,
            RedisCommandKind::Info => self.info(&command).await?,
            RedisCommandKind::Role => self.check_quorum().await.map(|()| server_info::role_reply())?,
            RedisCommandKind::Sentinel => {
                let quorum = self.check_quorum().await;
                sentinel(&command, &self.own_address, quorum)?
            }

            // Settings, and the state of the connection.
            RedisCommandKind::Select => {
                self.database = self.parse_database_number(&command)?;
                OK_REPLY
            }
            RedisCommandKind::Config => server_info::config(&command, self.server.stores.len())?,
            RedisCommandKind::Auth => self.auth(&command.args)?,
            RedisCommandKind::Hello => self.hello(&command.args)?,
            RedisCommandKind::Client => self.handle_client_subcommand(&command)?,
            RedisCommandKind::Reset => return Ok(self.reset().await),
            RedisCommandKind::Quit => {
                self.reply(OK_REPLY);
                self.close_after_replies();
                return Ok(None);
            }
        };
        Ok(Some(reply))
    }

    /// `RESET`: returns the session to the state of a new connection, but keeps its unsent replies. Returns `None` if
    /// the connection was closed, because a subscriber's pending messages could not be delivered first.
    async fn reset(&mut self) -> Option<RespReply> {
        self.push_pending_messages().await;
        if !self.is_open() {
            return None;
        }

        let fresh = Self::new(self.server.clone(), self.id, self.own_address.clone());
        *self = Self { output: std::mem::take(&mut self.output), ..fresh };
        Some(RespReply::Status("RESET"))
    }

    /// Returns the number of the database that a `SELECT` names, if that database exists.
    fn parse_database_number(&self, command: &RedisCommand) -> Result<usize, ErrorReply> {
        let ([database], _) = command.split_args()?;
        match usize::try_from(parse_integer_arg(database)?) {
            Ok(number) if number < self.server.stores.len() => Ok(number),
            Ok(_) | Err(_) => {
                Err(err_reply("DB index is out of range: each --redis-prefix makes one database"))
            }
        }
    }

    /// Removes all keys of the selected database, or for `FLUSHALL` those of every database.
    async fn flushdb_or_flushall(&mut self, command: &RedisCommand) -> CommandResult {
        if !self.server.may_flush {
            return Err(err_reply(format!(
                "{} would also delete the keys of other programs: give the node a --redis-prefix for the keys of Redis \
                 clients, or --redis-prefix '' if all keys are theirs",
                command.name
            )));
        }

        let selected = std::slice::from_ref(self.database_unless_refusing_pipeline()?);
        let stores = if command.name == "FLUSHALL" { &self.server.stores[..] } else { selected };
        for store in stores {
            keyspace::flush_database(&store.clerk, command).await?;
        }
        Ok(OK_REPLY)
    }

    /// Succeeds if this member can reach a quorum. A timeout of the check counts as a timeout of the command.
    async fn check_quorum(&mut self) -> Result<(), ErrorReply> {
        // Fail at once if an earlier command of the pipeline has timed out.
        self.database_unless_refusing_pipeline()?;
        if let Err(error) = self.server.health.confirm_quorum(self.reply_by).await {
            let refusal = ErrorReply::from(error);
            self.refuse_pipeline_if_timeout(&refusal);
            return Err(refusal);
        }
        Ok(())
    }

    async fn info(&mut self, command: &RedisCommand) -> CommandResult {
        let has_quorum = self.check_quorum().await.is_ok();
        server_info::info(command, &self.server.stores, has_quorum).await
    }

    fn reply_to(&mut self, kind: RedisCommandKind, reply: RespReply) {
        self.reply(if matches!(kind, RedisCommandKind::Eval) { reply.for_script() } else { reply });
    }

    fn reply_all(&mut self, replies: Vec<RespReply>) {
        for reply in replies {
            self.reply(reply);
        }
    }

    /// Appends a reply to the output, unless the connection is closed. Closes the connection if too many reply bytes
    /// are unread.
    fn reply(&mut self, reply: RespReply) {
        if self.is_open() {
            reply.encode(self.version, &mut self.output);
        }

        let unread_max =
            if self.is_authenticated() { UNREAD_REPLY_BYTES_MAX } else { UNAUTHENTICATED_BYTES_MAX };
        if self.output.len() > unread_max {
            self.close_with_error(ErrorReply::unknown_outcome(
                "too many replies wait to be read, send less at once",
            ));
        }
    }

    /// Ends the connection once the replies so far are sent.
    fn close_after_replies(&mut self) {
        self.login_state = LoginState::Closed;
    }

    /// Ends the connection with `why` as its last reply. Does nothing if the connection is closed already.
    fn close_with_error(&mut self, why: ErrorReply) {
        if self.is_open() {
            self.login_state = LoginState::Closed;
            RespReply::Error(why).encode(self.version, &mut self.output);
        }
    }
}
