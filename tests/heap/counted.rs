//! A counted heap, and a process for each test that looks at it.

use std::process::Command;

use peak_alloc::PeakAlloc;

#[global_allocator]
pub(crate) static HEAP: PeakAlloc = PeakAlloc;

const CHILD_VARIABLE: &str = "RAFTMAP_TEST_OWN_HEAP";

/// Runs the calling test in a child process, fails if it fails there, and returns `true`. In the child it returns
/// `false`. A lock is not enough: the threads of a test that has ended still free memory.
pub(crate) fn ran_in_own_process() -> bool {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        raftmap_process::heap::use_global_allocator();
        return false;
    }
    let thread = std::thread::current();
    let test = thread.name().expect("the harness names a test's thread after the test");
    let mut child = Command::new(std::env::current_exe().expect("this test's own file"));
    let ended =
        child.args(["--exact", test, "--nocapture"]).env(CHILD_VARIABLE, "1").output().expect("a process");
    let [reported, errors] = [&ended.stdout, &ended.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    print!("{reported}");
    assert!(ended.status.success() && reported.contains("ok. 1 passed"), "{errors}");
    true
}
