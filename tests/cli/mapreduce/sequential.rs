//! The reference for a job's results: the same commands, run sequentially without the product's code.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use super::job::latin1_text;

/// Returns the output of each reduce command.
pub(crate) fn run_sequentially(
    dir: &Path,
    files: &[String],
    map: &str,
    reduce: &str,
    reducers: u32,
) -> Vec<String> {
    let mut parts = vec![Vec::new(); reducers as usize];
    for file in files {
        let content = std::fs::read(dir.join(file)).unwrap();
        for line in run_shell(dir, map, file, &content).split_inclusive(|byte| *byte == b'\n') {
            let line = line.strip_suffix(b"\n").unwrap_or(line);
            let tab = line.iter().position(|byte| *byte == b'\t').unwrap_or(line.len());
            let (key, rest) = (line[..tab].to_vec(), line[tab..].to_vec());
            // FNV-1a, as the course has it.
            let hash = key
                .iter()
                .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(16_777_619));
            parts[((hash & 0x7fff_ffff) % reducers) as usize].push((key, rest));
        }
    }
    let result = |mut part: Vec<(Vec<u8>, Vec<u8>)>| {
        part.sort();
        let lines = part.into_iter().flat_map(|(key, rest)| [key, rest, b"\n".to_vec()].concat());
        latin1_text(&run_shell(dir, reduce, "", &lines.collect::<Vec<u8>>()))
    };
    parts.into_iter().map(result).collect()
}

fn run_shell(dir: &Path, command: &str, file: &str, input: &[u8]) -> Vec<u8> {
    let mut shell = Command::new("sh");
    shell.args(["-c", command]).current_dir(dir).env("RAFTMAP_FILE", file);
    let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    std::thread::scope(|scope| {
        // It need not read everything.
        scope.spawn(move || drop(stdin.write_all(input)));
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success());
        output.stdout
    })
}
