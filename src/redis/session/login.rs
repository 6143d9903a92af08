//! The commands by which a Redis client logs in and describes itself: `AUTH`, `HELLO` and `CLIENT`.
//!
//! There is only one user, `default`. It has the password from the listener's options, if they name one.

use bytes::Bytes;

use super::{LoginState, RedisSession};
use crate::redis::commands::RedisCommand;
use crate::redis::handlers::server_info;
use crate::redis::reply::{
    CommandResult, ErrorReply, OK_REPLY, RespReply, RespVersion, err_reply, syntax_error,
};
use crate::redis::resp::upper_case_arg;

impl RedisSession {
    /// `AUTH [user] password`: logs the client in. As in Redis, the user `default` accepts any password if none is
    /// configured, but the form without a user is then an error.
    pub(super) fn auth(&mut self, args: &[Bytes]) -> CommandResult {
        let wanted = self.server.access.password;
        if wanted.is_none() && args.len() == 1 {
            return Err(err_reply(
                "AUTH <password> called without any password configured for the default user",
            ));
        }
        let is_right = |(password, user): (&Bytes, &[Bytes])| {
            wanted.is_none_or(|wanted| wanted.contains(&blake3::hash(password)))
                && user.iter().all(|user| user == "default")
        };
        if !args.split_last().is_some_and(is_right) {
            return Err(ErrorReply::new("WRONGPASS invalid username-password pair or user is disabled."));
        }

        self.login_state = LoginState::Authenticated;
        Ok(OK_REPLY)
    }

    /// `HELLO [version [AUTH user password] [SETNAME name]]`: chooses the protocol version, and may log in and name the
    /// connection. Replies with a description of the server.
    pub(super) fn hello(&mut self, args: &[Bytes]) -> CommandResult {
        let (version, mut options) = match args {
            [] => (self.version, args),
            [version, rest @ ..] if version == "2" => (RespVersion::Two, rest),
            [version, rest @ ..] if version == "3" => (RespVersion::Three, rest),
            _ => return Err(ErrorReply::new("NOPROTO unsupported protocol version")),
        };

        while let [option, rest @ ..] = options {
            options = match (upper_case_arg(option).as_str(), rest) {
                ("AUTH", [user, password, rest @ ..]) => {
                    self.auth(&[user.clone(), password.clone()]).map(|_| rest)?
                }
                ("SETNAME", [name, rest @ ..]) => {
                    self.name = Some(name.clone()).filter(|name| !name.is_empty());
                    rest
                }
                _ => return Err(syntax_error()),
            };
        }

        if !self.is_authenticated() {
            return Err(ErrorReply::new("NOAUTH HELLO needs AUTH <user> <password> here"));
        }
        self.version = version;
        Ok(server_info::hello_reply(version, self.id))
    }

    /// `CLIENT`: reports the connection's id, or gets or sets its name.
    pub(super) fn handle_client_subcommand(&mut self, command: &RedisCommand) -> CommandResult {
        let ([verb], args) = command.split_args()?;
        match (upper_case_arg(verb).as_str(), args) {
            ("ID", []) => Ok(RespReply::Integer(self.id)),
            ("GETNAME", []) => Ok(RespReply::bulk_or_nil(self.name.clone())),
            ("SETNAME", [name]) => {
                self.name = Some(name.clone()).filter(|name| !name.is_empty());
                Ok(OK_REPLY)
            }
            // Client libraries send their name and version when they connect. Both are ignored.
            ("SETINFO", [_, _]) => Ok(OK_REPLY),
            (verb, _) => Err(err_reply(format!(
                "unknown subcommand '{verb}': raftmap knows CLIENT ID, GETNAME, SETNAME, SETINFO"
            ))),
        }
    }
}
