//! Hundreds of takeovers among real processes that share a map.

#[test]
fn two_and_then_eight_processes_keep_their_sums_and_their_lock_through_two_hundred_takeovers() {
    for processes in ["2", "8"] {
        let mut takeovers = 0;
        let mut holds = 0;
        while takeovers < 200 {
            let args = ["torture", "--shared", "--clients", processes, "--minutes", "0.5", "--json"];
            let report = support::run(&args).expect_code(0).json();
            let count = |name: &str| report["counts"][name].as_u64().unwrap();
            takeovers +=
                count("hosts_killed") + count("hosts_closed") + count("hosts_killed_with_their_successor");
            holds += count("holds_of_the_lock");
        }
        assert!(holds > 10, "the lock was held only {holds} times");
    }
}
