//! The Redis listener's deadline.

#[path = "../../slow/redis/client.rs"]
#[allow(dead_code, reason = "tests/slow uses the rest")]
mod client;

use self::client::{assert_no_increment_is_lost, connect, start_three};
use super::assert_finishes_within;

#[tokio::test(flavor = "multi_thread")]
async fn most_commands_on_a_hot_key_succeed() {
    let script = r#"EVAL "return redis.call('set', KEYS[1], redis.call('get', KEYS[1]) + 1)" 1 n"#;
    for (lines, success, times) in [
        ("MULTI\nINCR n\nEXPIRE n 900\nEXEC", "*2 :", 10),
        (&["INCR n"; 10].join("\n"), " :", 100),
        (script, "+OK", 20),
    ] {
        let (cluster, ports) = start_three(&[]).await;
        let ports = [ports.clone(), ports].concat();
        let refused = assert_no_increment_is_lost(&cluster, &ports, lines, success, times);
        assert!(refused == 0, "{refused} refusals of {lines}");
    }
}

/// The pipeline is more than one read's worth of commands.
#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_only_the_first_command_of_a_pipeline_waits() {
    let (mut cluster, ports) = start_three(&[]).await;
    [2, 3].into_iter().for_each(|id| cluster.kill(id));
    let pipeline = "GET n\nDBSIZE\nMULTI\nINCR n\nEXEC\nECHO x\n".repeat(500);
    let replies = assert_finishes_within(3, || connect(&ports[0]).pipeline(pipeline.trim_end()));
    let counts = ["-TRYAGAIN", "an earlier command", "+QUEUED", "$1 x"]
        .map(|message| replies.matches(message).count());
    assert_eq!(counts, [1_500, 1_499, 500, 500]);
}
