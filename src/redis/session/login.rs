//! What a client says about itself: `AUTH`, `HELLO` and `CLIENT`.

use bytes::Bytes;

use super::{Session, Standing};
use crate::redis::commands::Command;
use crate::redis::handlers::server_info;
use crate::redis::reply::{OK, Outcome, Refusal, Reply, Version, refusal, syntax};
use crate::redis::resp::upper;

impl Session {
    pub(super) fn auth(&mut self, words: &[Bytes]) -> Outcome {
        let wanted = self.server.access.password;
        if wanted.is_none() && words.len() == 1 {
            return Err(refusal(
                "AUTH <password> called without any password configured for the default user",
            ));
        }
        let is_right = |(password, user): (&Bytes, &[Bytes])| {
            wanted.is_none_or(|wanted| wanted.contains(&blake3::hash(password)))
                && user.iter().all(|user| user == "default")
        };
        if !words.split_last().is_some_and(is_right) {
            return Err(Refusal("WRONGPASS invalid username-password pair or user is disabled.".into()));
        }
        self.standing = Standing::In;
        Ok(OK)
    }

    pub(super) fn hello(&mut self, words: &[Bytes]) -> Outcome {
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
                    self.name = Some(name.clone()).filter(|name| !name.is_empty());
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

    pub(super) fn client(&mut self, command: &Command) -> Outcome {
        let ([verb], words) = command.first()?;
        match (upper(verb).as_str(), words) {
            ("ID", []) => Ok(Reply::Integer(self.id)),
            ("GETNAME", []) => Ok(Reply::value(self.name.clone())),
            ("SETNAME", [name]) => {
                self.name = Some(name.clone()).filter(|name| !name.is_empty());
                Ok(OK)
            }
            ("SETINFO", [_, _]) => Ok(OK),
            (verb, _) => Err(refusal(format!(
                "unknown subcommand '{verb}': raftmap knows CLIENT ID, GETNAME, SETNAME, SETINFO"
            ))),
        }
    }
}
