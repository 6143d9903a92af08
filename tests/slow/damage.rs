//! `log verify` and `serve` report a flipped bit with the same message, while the other nodes continue.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;
use tokio::task::spawn_blocking;

use support::{Cluster, CommandOutput, copy_dir, eventually, run, within_deadline};

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_damaged_file_refuses_to_start_and_names_the_damage() {
    let mut cluster = Cluster::start(&["--max-raft-state", "256KiB", "--limit-value", "8KiB"]).await;
    let clerk = cluster.clerk();
    // Five segments of 64 KiB: a snapshot at three quarters of the bound, sealed ones above it, one in use.
    for number in 0..330 {
        clerk.put(format!("key-{}", number % 50), [b'v'; 1_024]).await.unwrap();
    }
    cluster.wait_equal_digests().await;
    let victim = 2;
    eventually("a snapshot", async || cluster.status(victim).await.snapshot.0 > 0).await;
    let status = cluster.terminate(victim).await;
    assert!(status.success());
    let dir = cluster.node_dir(victim);
    let sound = cluster.dir.path().join("sound");
    copy_dir(&dir, &sound);
    run(&["log", "verify", "--dir", &dir.display().to_string()]).expect_code(0);

    for (what, place) in positions_to_damage(&dir) {
        flip_bit(&place);
        assert_start_is_refused(&cluster, victim, what, &place.file).await;
        clerk.put("still", what).await.unwrap();
        fs::remove_dir_all(&dir).unwrap();
        copy_dir(&sound, &dir);
    }
    let (_, BytePosition { file, offset }) = positions_to_damage(&dir).swap_remove(0);
    let whole = fs::read(&file).unwrap();
    for length in [whole.len() - 1, offset, 0] {
        fs::write(&file, &whole[..length]).unwrap();
        assert_start_is_refused(&cluster, victim, "shortened", &file).await;
    }
    fs::write(&file, &whole).unwrap();
    // A sound copy, taken after the last stop, is good.
    cluster.spawn(victim);
    cluster.wait_all_applied().await;
    cluster.wait_equal_digests().await;
}

/// Where a bit will flip.
struct BytePosition {
    file: PathBuf,
    offset: usize,
}

/// A byte in the middle of the synced content of each kind of file, located by the command's own dump.
fn positions_to_damage(dir: &Path) -> Vec<(&'static str, BytePosition)> {
    let dir = dir.display().to_string();
    let files = run(&["log", "verify", "--dir", &dir, "--json"]).expect_code(0).json();
    let file = |what: &str| -> PathBuf {
        let files = files["files"].as_array().unwrap();
        let found = files.iter().find(|file| file["what"] == what);
        found.unwrap_or_else(|| panic!("no {what} in {files:?}"))["path"].as_str().unwrap().into()
    };
    let frames = run(&["log", "dump", "--dir", &dir, "--json"]).expect_code(0).json();
    let first_entry = |file: &Path| -> usize { first_entry_offset(&frames, file) + 48 };
    let (sealed, live, snapshot) =
        (file("sealed segment"), file("segment in use"), file("snapshot in force"));
    let middle = fs::metadata(&snapshot).unwrap().len() as usize / 2;
    vec![
        ("sealed", BytePosition { offset: first_entry(&sealed), file: sealed }),
        ("live", BytePosition { offset: first_entry(&live), file: live }),
        ("snapshot", BytePosition { offset: middle, file: snapshot }),
    ]
}

/// Where the first entry of a segment begins, by the dump.
fn first_entry_offset(frames: &Value, file: &Path) -> usize {
    let mut lines = frames["lines"].as_array().unwrap().iter();
    lines.find(|line| line["path"].as_str().is_some_and(|path| Path::new(path) == file)).unwrap();
    let entry = lines.find(|line| line["payload_bytes"].as_u64().is_some_and(|bytes| bytes > 100)).unwrap();
    entry["at"].as_str().unwrap().rsplit(':').next().unwrap().parse().unwrap()
}

fn flip_bit(place: &BytePosition) {
    let mut bytes = fs::read(&place.file).unwrap();
    bytes[place.offset] ^= 0x10;
    fs::write(&place.file, bytes).unwrap();
}

async fn assert_start_is_refused(cluster: &Cluster, id: u64, description: &str, file: &Path) {
    let dir = cluster.node_dir(id).display().to_string();
    let found = run(&["log", "verify", "--dir", &dir]).expect_code(1);
    let mut serve = cluster.serve_command(id).arg("--no-repair").stderr(Stdio::piped()).spawn().unwrap();
    // The end of its standard input would stop the node, perhaps before it has found the damage.
    let _input = serve.stdin.take();
    let serve = CommandOutput::from_output(
        within_deadline(spawn_blocking(|| serve.wait_with_output())).await.unwrap().unwrap(),
    )
    .expect_code(5);
    let name = file.file_name().unwrap().to_str().unwrap();
    for expected in [name, "offset", "do not empty it"] {
        assert!(found.stderr.contains(expected), "{description}: {expected}: {found:?}");
    }
    let json = run(&["log", "verify", "--dir", &dir, "--json"]).expect_code(1).json();
    assert_eq!(json["path"].as_str(), file.to_str(), "{description}: {json}");
    assert!(json["sound"] == false && json["offset"].is_u64() && json.get("index").is_some(), "{json}");
    let expected = found.stderr.lines().last().unwrap();
    assert!(serve.stderr.contains(expected), "{description}: the messages differ: {found:?} {serve:?}");
}
