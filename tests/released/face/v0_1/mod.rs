//! A program written for commit 095f30b's public face. It uses everything that is documented there, and so keeps it: what
//! is built is built with all its fields, and what can be matched in full is matched without `_`, so that a new field, a
//! new variant or another type does not compile here, as it would not in an application.
//!
//! Nothing here may be changed for a change elsewhere: that would break applications too. What is new has its tests
//! elsewhere.

mod calls;
mod command;
mod errors;
mod net;
mod settings;
mod storage;
mod threads;
