//! Replaces the module `scripts` in a build without the feature `redis-scripts`, so that its callers need no
//! conditional compilation.

use std::sync::Arc;

use tokio::time::Instant;

use super::Options;
use super::draft::EvaluateFn;

/// A script engine that cannot exist: the type has no values.
pub(super) enum LuaScriptEngine {}

impl LuaScriptEngine {
    /// Always returns `None`, which means that scripts are turned off.
    pub(super) fn new(_: &Options) -> Option<Self> {
        None
    }

    /// Can never be called, because there is no engine to call it on.
    pub(super) async fn with_interpreter<T>(
        self: Arc<Self>,
        _: Instant,
        _: impl FnOnce(&mut EvaluateFn<'_>) -> T,
    ) -> crate::Result<T> {
        match *self {}
    }
}
