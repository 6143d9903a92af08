//! A program written for the public API of commit 095f30b. It uses every documented item. Structs are built with all their
//! fields, and exhaustive enums are matched without `_`, so a new field, a new variant or a changed type fails to compile here,
//! as it would in an application.
//!
//! Never edit this code to follow a change elsewhere: that change would break applications too. New features have their tests
//! elsewhere.

mod calls;
mod command;
mod errors;
mod net;
mod settings;
mod storage;
mod threads;
