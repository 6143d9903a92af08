//! `raftmap mapreduce` under faults, judged as in `tests/cli/mapreduce`.
//!
//! | file     | what it asks                                                                 |
//! |----------|------------------------------------------------------------------------------|
//! | `kills`  | SIGKILL for every process, one by one and all at once; more with `RAFTMAP_EXHAUSTIVE` |
//! | `faults` | full disks, files that cannot be read, folders that are taken                |

mod faults;
#[path = "../../cli/mapreduce/job.rs"]
#[allow(dead_code, reason = "tests/cli uses the rest")]
mod job;
mod kills;
#[path = "../../cli/mapreduce/sequential.rs"]
mod sequential;
