//! Watches and mirrors, which both poll a server for the changes after a log index.
//!
//! A *watch* delivers every change of some keys, in log order. A *mirror* keeps a local copy of some keys up to date.
//! Each has a background task that sends the requests.
//!
//! | module | job |
//! |---|---|
//! | `stream`, `mirror` | the public types, and their tasks |
//! | `cursor` | how a response updates a watch or a mirror, without I/O |
//! | `poll` | the requests, and their retries |
//! | `feed` | the channel from a task to its reader |

// rustdoc lists the methods of `Clerk` in the order of these modules. The blank lines keep rustfmt from sorting them.
pub(super) mod stream;

pub(super) mod mirror;

pub mod cursor;
pub(super) mod feed;
pub(super) mod poll;
