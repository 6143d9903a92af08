//! The random numbers that 0.5.0 promised to Redis scripts, through `raftmap serve --redis`.

use super::fixtures::v0_5;
use super::resp::play_redis_script;

/// As `resp::play_redis_script` reads it. Arguments are split at spaces, so the Lua has none. The first number of `lrand48`
/// after the seed 0 is 366,850,414.
const SCRIPT: &str = r"
    EVAL math.randomseed(0);return(math.random()*(2^31-1)+0.5) 0 -> :366850414
    EVAL math.randomseed(0);return(math.random(100)) 0 -> :18
    QUIT -> +OK
";

#[tokio::test(flavor = "multi_thread")]
async fn a_seed_gives_a_script_the_sequence_of_lrand48() {
    let folder = v0_5::unpack();
    play_redis_script(folder.path(), &[], SCRIPT).await;
}
