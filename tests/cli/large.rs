//! The commands on a map that is larger than its memory.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftmap::OpenOptions;
use raftmap::backup::{Step, check_with_progress};
use raftmap::blocking::Map;
use raftmap::storage::os::OsFs;
use serde_json::{Value, json};
use support::{CommandOutput, SingleNode, eventually_blocking, raftmap_command};

fn files_with_prefix(dir: &Path, prefix: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    paths.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with(prefix)).collect()
}

fn parse_export(export: &[u8]) -> Vec<Value> {
    serde_json::Deserializer::from_slice(export).into_iter().map(Result::unwrap).collect()
}

#[test]
fn a_directory_with_tables_is_verified_exported_restored_and_quarantined() {
    let folder = tempfile::tempdir().unwrap();
    let run = |args: &str| {
        CommandOutput::run(raftmap_command(&args.split(' ').collect::<Vec<_>>()).current_dir(&folder))
    };
    let dir = folder.path().join("map");
    let map = Map::open_with(&dir, OpenOptions::new().memory(2 << 20)).unwrap();
    map.put_for("brief", "x", Duration::from_secs(3_600)).unwrap();
    map.put_many((0..500_u32).map(|number| (format!("key/{number:03}"), support::noise(number, 1_500))))
        .unwrap();
    map.compact().unwrap();
    map.delete("key/007").unwrap();
    let (sender, reports) = std::sync::mpsc::channel();
    let backup =
        map.backup_with_progress(folder.path().join("backup"), move |it| sender.send(it.step).unwrap());
    let mut steps = Vec::from_iter(reports.try_iter());
    steps.dedup();
    assert_eq!((backup.unwrap().pairs, steps), (500, vec![Step::Receiving, Step::Verifying, Step::Reading]));
    map.close().unwrap();
    let (sender, reports) = std::sync::mpsc::channel();
    check_with_progress(&folder.path().join("backup"), move |it| sender.send(it).unwrap()).unwrap();
    assert!(reports.try_iter().any(|it| it.step == Step::Reading && it.done_bytes > 500 * 1_500));

    let verified = run("log verify --dir map --json").expect_code(0).json();
    let in_force =
        verified["files"].as_array().unwrap().iter().filter(|file| file["what"] == "table in force");
    let table = in_force.map(|file| file["path"].as_str().unwrap()).next().unwrap();
    run("restore --from map --dir new --id 1 --listen 127.0.0.1:7001 --accept-lost-writes").expect_code(0);
    let exported = parse_export(&run("export --from map").expect_code(0).stdout);
    assert!(exported[0]["for_ms"].is_u64() && exported[500]["pairs"] == 500);
    for source in ["backup", "new"] {
        let other = parse_export(&run(&format!("export --from {source}")).expect_code(0).stdout);
        assert!(other[0]["for_ms"].is_u64() && other[1..500] == exported[1..500], "{source}");
        assert_eq!(
            parse_export(&run(&format!("export --from {source} --prefix key/00")).expect_code(0).stdout)
                .len(),
            10
        );
    }

    let snapshot = files_with_prefix(&dir, "snap-").into_iter().max().unwrap();
    for (command, code) in
        [("backup --check", 1), ("restore --dir other --id 1 --listen 127.0.0.1:7001 --from", 5)]
    {
        let ended = run(&format!("{command} {}", snapshot.display())).expect_code(code);
        assert!(
            ended.stderr.contains("table files beside it") && !ended.stderr.contains("version"),
            "{ended:?}"
        );
        assert!(run(&format!("{command} {table}")).expect_code(5).stderr.contains("one table file"));
    }

    let mut bytes = fs::read(folder.path().join(table)).unwrap();
    bytes[100] ^= 1;
    fs::write(folder.path().join(table), bytes).unwrap();
    assert_eq!(run("log verify --dir map --json").expect_code(1).json()["path"], table);
    let ended = run("export --from map");
    assert!(ended.code != Some(0) && ended.stdout.is_empty(), "{ended:?}");
    let ended = run("export --from map --skip-damaged").expect_code(1);
    let rest = parse_export(&ended.stdout);
    assert!(ended.stderr.contains("may have left out the keys from \""), "{}", ended.stderr);
    assert!((490..500).contains(&rest.len()) && rest.ends_with(&exported[10..500]), "{}", rest.len());

    let count = files_with_prefix(&dir, "table-").len();
    raftmap::storage::quarantine_log(&OsFs, &dir).unwrap();
    assert_eq!(
        [files_with_prefix(&dir, "table-").len(), files_with_prefix(&dir.join("damaged"), "table-").len()],
        [0, count]
    );
}

#[test]
fn a_single_server_imports_more_than_its_memory_allows_and_its_quota_follows_the_disk() {
    let alone = SingleNode::start(&["--memory", "16MiB"]);
    let pairs: Vec<_> = (0..100_u32)
        .map(|number| json!({ "key": format!("{number:03}"), "value": support::noise(number, 40_000) }))
        .collect();
    let file = alone.dir.path().join("pairs");
    fs::write(&file, pairs.iter().map(|pair| format!("{pair}\n")).collect::<String>()).unwrap();
    alone.call(&["import", "--partial", file.to_str().unwrap()]).expect_code(0);
    eventually_blocking("a table", || {
        !files_with_prefix(&alone.dir.path().join("data"), "table-").is_empty()
    });

    let quota = alone.call(&["quota", "--json"]).expect_code(0).json();
    assert!(quota["set_by"].as_str().unwrap().contains("disk"), "{quota}");
    let exported = parse_export(&alone.call(&["export"]).expect_code(0).stdout);
    assert_eq!(exported.len(), 101);
    assert!(pairs.iter().zip(&exported).all(|(pair, line)| pair["value"] == line["value"]));
    let warned = alone.call(&["quota", "1000000GiB"]).expect_code(0).stderr;
    assert!(warned.contains("disk") && !warned.contains("killed"), "{warned}");
}

#[test]
fn a_single_server_that_keeps_its_whole_log_stays_within_its_memory() {
    let alone = SingleNode::start(&["--memory", "16MiB", "--max-raft-state", "never"]);
    let quota = alone.call(&["quota", "--json"]).expect_code(0).json();
    assert!(quota["set_by"].as_str().unwrap().contains("memory"), "{quota}");
}

#[test]
fn commands_name_the_damaged_table_of_a_private_map_and_serve_its_other_keys() {
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path().join("map");
    let map = Map::open_with(&dir, OpenOptions::new().memory(2 << 20)).unwrap();
    map.load((0..500_u32).map(|number| (format!("{number:03}"), support::noise(number, 1_500)))).unwrap();
    map.compact().unwrap();
    map.close().unwrap();
    let table = files_with_prefix(&dir, "table-").into_iter().min().unwrap();
    let mut bytes = fs::read(&table).unwrap();
    bytes[100] ^= 1;
    fs::write(&table, bytes).unwrap();

    let run = |args: &str| {
        CommandOutput::run(raftmap_command(&args.split(' ').collect::<Vec<_>>()).arg("--dir").arg(&dir))
    };
    let names_remedy = |text: &str| {
        text.contains(table.file_name().unwrap().to_str().unwrap()) && text.contains("raftmap restore --from")
    };
    for command in ["get 000", "put 000 new"] {
        let ended = run(command).expect_code(4);
        assert!(names_remedy(&ended.stderr) && !ended.stderr.contains("timeout"), "{ended:?}");
    }
    run("put 199 new").expect_code(0);
    let ended = run("status").expect_code(0);
    assert!(names_remedy(&String::from_utf8_lossy(&ended.stdout)), "{ended:?}");
}
