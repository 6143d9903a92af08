//! Takes the place of `scripts` in a build without the feature `redis-scripts`.

use std::sync::Arc;

use tokio::time::Instant;

use super::Options;
use super::commands::Command;
use super::draft::Draft;
use super::resp::Reply;

pub(super) enum Scripts {}

impl Scripts {
    pub(super) fn new(_: &Options) -> Option<Self> {
        None
    }

    pub(super) async fn work_out(
        self: Arc<Self>,
        _: Draft,
        _: Vec<Command>,
        _: Instant,
    ) -> crate::Result<(Draft, Vec<Reply>)> {
        match *self {}
    }
}
