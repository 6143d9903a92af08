//! The replicated map and its sessions: a pure function of the log.
//!
//! Committed entries go in, in the order of their indexes, and every replica that has applied the same
//! entries holds the same state, down to its [digest](StateMachine::digest). There is no clock here (log time
//! comes with the entries), no thread, no file and no random number; and every order is the order of keys.
//!
//! | file          | its job                                                |
//! |---------------|--------------------------------------------------------|
//! | `limits`      | the replicated limits                                  |
//! | `command`     | what an entry asks, and what it is answered            |
//! | `machine`     | the order of things within one entry                   |
//! | `session`     | exactly once, and expiry                               |
//! | `kept`        | what a session keeps of each executed request          |
//! | `write`       | a write as it stands in its entry                      |
//! | `transaction` | conditions and steps of one entry                      |
//! | `overlay`     | carrying them out: all steps, or none                  |
//! | `select`      | reading under conditions                               |
//! | `pairs`       | what each command does to the map                      |
//! | `tree`        | the map: an ordered tree of pages, whose copy is cheap |
//! | `page`        | some pairs in one piece of memory                      |
//! | `key`         | a key in a branch of the tree                          |
//! | `lives`       | keys that go by themselves                             |
//! | `footprint`   | the map's size as the quota counts it                  |
//! | `scan`        | reading it in pages                                    |
//! | `history`     | its latest changes                                     |
//! | `follow`      | what has changed in some keys since an index           |
//! | `within`      | the same requests, about keys behind a prefix          |
//! | `content`     | the bytes of a snapshot's content                      |
//! | `image`       | writing them out, beside the running map               |
//! | `restore`     | reading them back, piece by piece                      |

#![deny(clippy::disallowed_methods)]

mod command;
mod content;
mod follow;
mod footprint;
mod history;
mod image;
mod kept;
mod key;
mod limits;
mod lives;
mod machine;
mod overlay;
mod page;
mod pairs;
mod restore;
mod scan;
mod select;
mod session;
#[cfg(test)]
mod tests;
mod transaction;
mod tree;
mod within;
mod write;

pub use self::command::{
    Command, Fingerprint, LogTime, Outcome, Owner, Proposal, Reply, Request, RequestId, SessionError,
    SessionId, Write,
};
pub use self::follow::{Changed, Follow, Followed, Through};
pub use self::footprint::Growth;
pub use self::history::{Effect, History, Observer};
pub use self::image::{Chunks, Image};
pub use self::limits::{KEY_BYTES_MAX, LimitError, Limits, LimitsError, VALUE_BYTES_MAX, WINDOW_MIN};
pub use self::machine::StateMachine;
pub use self::pairs::Versioned;
pub use self::restore::{Restore, RestoreError};
pub use self::scan::{Keys, PAGE_BYTES, PAGE_PAIRS, Page, Pair, Scan};
pub use self::select::{Living, SELECTED_BYTES_MAX, Select, Selected, Wanted, WantedKey};
pub use self::transaction::{
    COUNTED_MAX, Condition, Obstacle, PARTS_MAX, Step, Transact, Transacted, Transaction, TransactionError,
    Undone,
};
pub use self::within::Prefixed;
pub use crate::codec::CodecError;
