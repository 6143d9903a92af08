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
        if self.server.access.password.is_none() && args.len() == 1 {
            return Err(err_reply(
                "AUTH <password> called without any password configured for the default user",
            ));
        }

        if !self.are_valid_credentials(args) {
            return Err(ErrorReply::new("WRONGPASS invalid username-password pair or user is disabled."));
        }

        self.login_state = LoginState::Authenticated;
        Ok(OK_REPLY)
    }

    /// Returns whether `args`, which are a password or else a user and a password, allow the client to log in.
    fn are_valid_credentials(&self, args: &[Bytes]) -> bool {
        let Some((password, user)) = args.split_last() else { return false };
        let is_right_password = match &self.server.access.password {
            Some(hashes) => hashes.contains(&blake3::hash(password)),
            None => true,
        };
        is_right_password && user.iter().all(|user| user == "default")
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
                    self.auth(&[user.clone(), password.clone()])?;
                    rest
                }
                ("SETNAME", [name, rest @ ..]) => {
                    self.set_name(name);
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
                self.set_name(name);
                Ok(OK_REPLY)
            }
            // Client libraries send their name and version when they connect. Both are ignored.
            ("SETINFO", [_, _]) => Ok(OK_REPLY),
            (verb, _) => Err(err_reply(format!(
                "unknown subcommand '{verb}': raftmap knows CLIENT ID, GETNAME, SETNAME, SETINFO"
            ))),
        }
    }

    /// Names the connection. An empty name removes the current one.
    fn set_name(&mut self, name: &Bytes) {
        self.name = if name.is_empty() { None } else { Some(name.clone()) };
    }
}
