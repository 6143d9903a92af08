//! Operations with their values as text, so that tests can tamper with them, and their conversion to histories.

use crate::check::{Call, Operation, OperationHistory, Outcome, Reply, ValueFingerprint};

#[derive(Clone, Debug, PartialEq)]
pub(super) enum TextRequest {
    Put(String),
    Append(String),
    Compare(u64, String),
    Delete,
    Get,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum TextResponse {
    Unknown,
    Refused,
    Stored(u64),
    Mismatch(u64),
    Deleted(bool),
    Absent,
    Found(u64, String),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct TextOperation {
    pub(super) client: u32,
    pub(super) number: u32,
    pub(super) key: &'static str,
    pub(super) request: TextRequest,
    pub(super) invoked: u64,
    pub(super) returned: u64,
    /// The log index of the write, or of the state that was read. Not reported if the outcome is unknown.
    pub(super) index: u64,
    pub(super) response: TextResponse,
    /// The last get of its key.
    pub(super) is_last: bool,
}

impl TextOperation {
    pub(super) fn is_acked_write(&self) -> bool {
        self.request != TextRequest::Get
            && !matches!(self.response, TextResponse::Unknown | TextResponse::Refused)
    }

    /// The value that it tried to write.
    pub(super) fn token(&self) -> Option<&str> {
        match &self.request {
            TextRequest::Put(token) | TextRequest::Append(token) | TextRequest::Compare(_, token) => {
                Some(token)
            }
            TextRequest::Delete | TextRequest::Get => None,
        }
    }

    pub(super) fn stored(&self) -> Option<u64> {
        if let TextResponse::Stored(version) = self.response { Some(version) } else { None }
    }

    pub(super) fn found(&self) -> Option<(u64, &str)> {
        if let TextResponse::Found(version, value) = &self.response { Some((*version, value)) } else { None }
    }

    fn operation(&self, history: &mut OperationHistory) -> Operation {
        let of = |text: &str| ValueFingerprint::of(text.as_bytes());
        let call = match &self.request {
            TextRequest::Put(value) => Call::Put(of(value)),
            TextRequest::Append(value) => Call::Append(of(value)),
            TextRequest::Compare(version, value) => Call::Compare { version: *version, value: of(value) },
            TextRequest::Delete => Call::Delete,
            TextRequest::Get => Call::Get,
        };
        let done = |reply| Outcome::Done { returned_ns: self.returned, index: self.index, reply };
        let outcome = match &self.response {
            TextResponse::Unknown => Outcome::Unknown,
            TextResponse::Refused => Outcome::Refused { returned_ns: self.returned },
            TextResponse::Stored(version) => done(Reply::Stored { version: *version }),
            TextResponse::Mismatch(current) => done(Reply::Mismatch { current: *current }),
            TextResponse::Deleted(existed) => done(Reply::Deleted { existed: *existed }),
            TextResponse::Absent => done(Reply::Absent),
            TextResponse::Found(version, value) => done(Reply::Found { version: *version, value: of(value) }),
        };
        let (client, number, key) = (self.client, self.number, history.intern_key(self.key.as_bytes()));
        Operation { client, number, key, call, invoked_ns: self.invoked, outcome }
    }
}

pub(super) fn history(ops: &[TextOperation]) -> OperationHistory {
    let mut history = OperationHistory::default();
    for op in ops {
        let operation = op.operation(&mut history);
        let position = history.push(operation);
        if op.is_last {
            history.set_final_read(position, op.found().map_or(Vec::new(), |(_, value)| value.into()));
        }
    }
    history
}
