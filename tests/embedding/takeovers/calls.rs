//! The table of calls. Each row prepares its keys, makes one call across the takeover, and checks the result and the keys.
//!
//! A write shows that it was applied exactly once by its version, or by a value that a repetition would change.
//!
//! The rows are in the modules, by the kind of call. This file has the macros that make a row, and the checks that rows share.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::ops::ControlFlow;
use std::time::Duration;

use raftmap::backup::{Backup, Contents};
use raftmap::blocking::Map;
use raftmap::errors::MemberError;
use raftmap::results::{Command, Compared, Event, Scan};
use raftmap::typed::{TypedError, TypedEvent};
use raftmap::{Condition, Error, Keys, Node, Pair, Transacted, Transaction, Versioned, redis};
use support::DEADLINE;

use super::callers::{
    Api, AsyncCaller, BlockingCaller, FIXED_NUMBERS, FIXED_PAIRS, FIXED_PREFIX, Row, Trial, fixed_keys,
};
use crate::handles::HOUR;
use crate::shared_maps::shared;

/// A row of the async API.
macro_rules! with_async {
    ($methods:literal, |$caller:ident| $body:expr) => {
        row!($methods, Api::Async, AsyncCaller, $caller, $body)
    };
}

/// A row of the blocking API.
macro_rules! blocking {
    ($methods:literal, |$caller:ident| $body:expr) => {
        row!($methods, Api::Blocking, BlockingCaller, $caller, $body)
    };
}

/// A row of each API.
macro_rules! both {
    ($methods:literal, |$caller:ident| $body:expr) => {
        [with_async!($methods, |$caller| $body), blocking!($methods, |$caller| $body)].concat()
    };
}

macro_rules! row {
    ($methods:literal, $api:expr, $handles:ident, $caller:ident, $body:expr) => {{
        fn run(trial: &Trial) {
            let $caller = &$handles::of(trial);
            $body
        }
        vec![Row { methods: $methods, api: $api, run }]
    }};
}

/// Reads a stream or an iterator to its end across the takeover, and returns its items or its error.
macro_rules! read_across {
    ($caller:ident, $stream:expr) => {{
        let mut stream = $stream;
        let items = || std::iter::from_fn(|| $caller.wait(stream.next())).collect::<Result<Vec<_>, _>>();
        $caller.call_across_takeover(items)
    }};
}

// A module sees only the macros that are defined above it.
mod locks;
mod node;
mod queues;
mod read_snapshots;
mod reads;
mod streams;
mod transactions;
mod typed_maps;
mod watches;
mod whole_map;
mod writes;

pub(super) fn rows() -> Vec<Row> {
    let tables = [
        writes::rows,
        reads::rows,
        streams::rows,
        read_snapshots::rows,
        transactions::rows,
        watches::rows,
        locks::rows,
        queues::rows,
        typed_maps::rows,
        whole_map::rows,
        node::rows,
    ];
    tables.iter().flat_map(|table| table()).flatten().collect()
}

#[track_caller]
fn assert_is_fixed_07(found: Option<Versioned>) {
    assert_eq!(found.unwrap().value, "07");
}

fn keys_of(pairs: impl IntoIterator<Item = Pair>) -> Vec<String> {
    pairs.into_iter().map(|pair| String::from_utf8(pair.key.into()).unwrap()).collect()
}

fn reversed<T>(mut items: Vec<T>) -> Vec<T> {
    items.reverse();
    items
}

fn fixed_numbers() -> Vec<(u32, u32)> {
    (0..FIXED_PAIRS).map(|number| (number, number)).collect()
}

/// Asserts that `file` is an intact backup with the fixed pairs, and returns its summary.
#[track_caller]
pub(super) fn check_backup(file: &std::path::Path) -> Backup {
    let contents = Contents::open(file).unwrap();
    assert_eq!(contents.scan(&Scan::prefix(FIXED_PREFIX)).pairs.len(), FIXED_PAIRS as usize);
    contents.backup()
}

/// The quota that rows set. It leaves room for all others.
pub(super) const QUOTA_BYTES: u64 = 1 << 30;
