//! Takes the place of `scripts` in a build without the feature `redis-scripts`.

use std::sync::Arc;

use tokio::time::Instant;

use super::Options;
use super::draft::EvaluateFn;

pub(super) enum LuaScriptEngine {}

impl LuaScriptEngine {
    pub(super) fn new(_: &Options) -> Option<Self> {
        None
    }

    pub(super) async fn with_interpreter<T>(
        self: Arc<Self>,
        _: Instant,
        _: impl FnOnce(&mut EvaluateFn<'_>) -> T,
    ) -> crate::Result<T> {
        match *self {}
    }
}
