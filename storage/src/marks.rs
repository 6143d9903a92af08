//! Coverage marks for the simulator: `sometimes!("a log waited for a spare")` records on this thread that a rare branch was
//! taken, and a long run fails if no simulation took it. Compiled only with the feature `model`.

/// Records that a rare branch was taken.
#[cfg(feature = "model")]
#[doc(hidden)]
#[macro_export]
macro_rules! sometimes {
    ($name:literal) => {
        $crate::marks::record_coverage_mark($name)
    };
}

/// Compiles to nothing without the feature `model`.
#[cfg(not(feature = "model"))]
#[doc(hidden)]
#[macro_export]
macro_rules! sometimes {
    ($name:literal) => {{}};
}

#[cfg(feature = "model")]
thread_local! {
    /// The texts of the `sometimes!` branches that this thread has taken. `None` until it first calls `drain_coverage_marks`.
    static RECORDED: std::cell::RefCell<Option<Vec<&'static str>>> = const { std::cell::RefCell::new(None) };
}

/// Records that the branch `name` was taken on this thread.
#[cfg(feature = "model")]
pub fn record_coverage_mark(name: &'static str) {
    RECORDED.with_borrow_mut(|recorded| recorded.iter_mut().for_each(|recorded| recorded.push(name)));
}

/// Passes every mark recorded since the last call to `each`. The first call starts the recording.
#[cfg(feature = "model")]
pub fn drain_coverage_marks(each: impl FnMut(&'static str)) {
    RECORDED.with_borrow_mut(|recorded| recorded.get_or_insert_default().drain(..).for_each(each));
}
