//! Coverage marks, which show that the simulator reaches the rare branches of the code.
//!
//! A rare branch contains a mark such as `sometimes!("a log waited for a spare")`, which records on the current thread
//! that the branch was taken. The simulator collects the marks, and a long run fails if some mark was never reached.
//! Without the feature `model`, the marks compile to nothing.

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
    /// The texts of the marks that this thread has reached. It is `None`, and nothing is recorded, until the thread
    /// first calls `drain_coverage_marks`.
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
