//! Runs map and reduce programs in any language, as `sh` commands that read and print lines.
//!
//! A map command reads a part of an input file, and the lines that it prints go to a sorter. A reduce command reads the
//! merged, sorted lines of all map tasks, and what it prints is a result file.
//!
//! A command blocks when one of its pipes is full, so [`run_with_pipes`] serves all three pipes at once: one thread
//! feeds standard input, one collects standard error, and the calling thread reads standard output. Input and output
//! bytes are reported to a [`TaskAttemptControl`] as the task's progress, which keeps other workers from taking the
//! task over.
//!
//! A command may leave a background process behind that keeps standard input or standard error open. The two helper
//! threads must not wait for that process, so they also poll an *exit pipe*, whose write end is closed as soon as the
//! command has exited.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, PipeReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{ChildStderr, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::thread;

use memchr::memchr;
use raftmap_process::threads::{spawn_process, with_signals_blocked};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{ioctl_fionbio, retry_on_intr};

use super::attempt::TaskAttemptFailure;
use super::control::TaskAttemptControl;
use super::error::Error;
use super::input::{InputSplit, InputSplitReader};
use super::merge::SortedListMerge;
use super::shell::ShellCommand;
use super::sorted::{MAP_OUTPUT_PAIR_BYTES_MAX, MapOutputPair};
use super::sorter::MapOutputSorter;

/// The size in bytes of the buffers for a command's input and output.
const COMMAND_IO_BUFFER_BYTES: usize = 256 * 1024;
/// The number of bytes that are kept from the end of a command's standard error, for the failure message.
const COMMAND_STDERR_TAIL_BYTES_MAX: usize = 2_000;
/// The default capacity of a pipe in bytes: 16 pages of up to 64 KiB. One read into a buffer of this size drains the pipe.
const PIPE_CAPACITY_BYTES: usize = 16 * 64 * 1024;

/// Runs the map command in the directory `dir`, feeds it `lines`, and adds each line that it prints to `sorter`. `part`
/// is the part of an input file from which `lines` reads.
pub(super) fn run_map_command(
    command: &str,
    part: &InputSplit,
    mut lines: InputSplitReader,
    dir: &Path,
    control: &TaskAttemptControl,
    sorter: &mut MapOutputSorter<'_>,
) -> Result<(), TaskAttemptFailure> {
    let mut shell = shell_in(dir);
    shell.env("RAFTMAP_FILE", part.name());
    shell.env("RAFTMAP_PART", part.number.to_string());
    shell.env("RAFTMAP_PARTS", part.count.to_string());

    let feed = |stdin: CommandStdin<'_>| feed_input_lines(&mut lines, stdin, control);
    run_with_pipes(shell, command, control, feed, |stdout| {
        for_each_line(stdout, control, |line| {
            // The key ends at the first tab. The tab stays with the rest, so that the line can be reproduced exactly.
            let (key, rest) = line.split_at(memchr(b'\t', line).unwrap_or(line.len()));
            sorter.add(MapOutputPair { key, rest })
        })
    })
}

/// Copies a part of an input file to a map command, one buffer at a time so that progress is counted on the way.
fn feed_input_lines(
    lines: &mut InputSplitReader,
    mut stdin: CommandStdin<'_>,
    control: &TaskAttemptControl,
) -> Result<(), Error> {
    let mut file = BufReader::with_capacity(COMMAND_IO_BUFFER_BYTES, &mut lines.file);
    // `limit` is the number of the part's bytes that have not been read from the file yet.
    while file.get_ref().limit() > 0 || !file.buffer().is_empty() {
        let mut chunk = (&mut file).take(COMMAND_IO_BUFFER_BYTES as u64);
        match io::copy(&mut chunk, &mut stdin) {
            // The file has become shorter since it was opened.
            Ok(0) => {
                return Err(Error::io_error_mapper("read", &lines.path)(io::ErrorKind::UnexpectedEof.into()));
            }
            Ok(copied) => control.add_progress(copied),
            // The command need not read all of its input.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => break,
            Err(error) => return Err(Error::io_error_mapper("read", &lines.path)(error)),
        }
    }
    Ok(())
}

/// Runs the reduce command in the directory `dir`, feeds it the pairs of `merge` as lines, and writes what it prints to
/// the file at `path`.
pub(super) fn run_reduce_command(
    command: &str,
    mut merge: SortedListMerge<'_>,
    path: &Path,
    dir: &Path,
    control: &TaskAttemptControl,
) -> Result<(), TaskAttemptFailure> {
    let feed = |stdin: CommandStdin<'_>| feed_merged_pairs(&mut merge, stdin, control);
    run_with_pipes(shell_in(dir), command, control, feed, |stdout| {
        let file = File::create(path).map_err(Error::io_error_mapper("write", path))?;
        let mut stdout = BufReader::with_capacity(COMMAND_IO_BUFFER_BYTES, stdout);
        io::copy(&mut stdout, &mut ProgressCountingWriter { inner: &file, control })
            .map_err(Error::io_error_mapper("write", path))?;
        Ok(file.sync_all().map_err(Error::io_error_mapper("write", path))?)
    })
}

/// Writes the pairs of `merge` to a reduce command, one line for each occurrence of a pair.
fn feed_merged_pairs(
    merge: &mut SortedListMerge<'_>,
    stdin: CommandStdin<'_>,
    control: &TaskAttemptControl,
) -> Result<(), Error> {
    let stdin = ProgressCountingWriter { inner: stdin, control };
    let mut stdin = BufWriter::with_capacity(COMMAND_IO_BUFFER_BYTES, stdin);
    let mut line = Vec::new();

    while let Some((pair, times)) = merge.next_counted_pair()? {
        line.clear();
        for bytes in [pair.key, pair.rest, b"\n"] {
            line.extend_from_slice(bytes);
        }

        // A failed write is no error, because the command need not read all of its input.
        if write_repeated(&mut stdin, &mut line, times).is_err() {
            return Ok(());
        }
    }

    let _ignored = stdin.flush();
    Ok(())
}

/// Writes `line` to `out` as often as `times` says. To need fewer writes, first extends `line` with copies of itself,
/// up to the size of an I/O buffer.
fn write_repeated(out: &mut impl Write, line: &mut Vec<u8>, mut times: u64) -> io::Result<()> {
    let length = line.len();
    let copies_per_write = times.min((COMMAND_IO_BUFFER_BYTES / length) as u64).max(1);
    for _ in 1..copies_per_write {
        line.extend_from_within(..length);
    }

    while times > 0 {
        let copies = times.min(copies_per_write);
        out.write_all(&line[..length * copies as usize])?;
        times -= copies;
    }
    Ok(())
}

/// A writer that counts the bytes written as a task's progress.
struct ProgressCountingWriter<'a, W> {
    inner: W,
    control: &'a TaskAttemptControl,
}

impl<W: Write> Write for ProgressCountingWriter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.control.add_progress(written as u64);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// A command's standard input. A write that would block fails with `BrokenPipe` once the command has exited, even if a
/// background process holds the pipe open.
struct CommandStdin<'a> {
    /// The pipe to the command, in non-blocking mode.
    pipe: ChildStdin,
    /// The read end of the exit pipe, which becomes ready when the command has exited.
    exit_pipe: &'a PipeReader,
}

impl Write for CommandStdin<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match self.pipe.write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return written,
            }

            // The pipe is full. Wait until the command reads from it, or exits.
            let mut ready =
                [PollFd::new(&self.pipe, PollFlags::OUT), PollFd::new(self.exit_pipe, PollFlags::IN)];
            retry_on_intr(|| poll(&mut ready, None))?;
            let has_exited = !ready[1].revents().is_empty();
            if has_exited {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Prepares `sh` to run in `dir`, with pipes for its three standard streams.
fn shell_in(dir: &Path) -> Command {
    let mut shell = Command::new("sh");
    // The command gets its own process group, so that it can be killed together with its children.
    shell.current_dir(dir).process_group(0);
    shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    shell
}

/// Runs `command` in `shell` to completion, while `feed` writes its input on another thread and `read` consumes its output.
///
/// Background processes that the command leaves behind keep running. This function waits for them only while they hold
/// the command's standard output open.
fn run_with_pipes(
    mut shell: Command,
    command: &str,
    control: &TaskAttemptControl,
    feed: impl FnOnce(CommandStdin<'_>) -> Result<(), Error> + Send,
    read: impl FnOnce(ChildStdout) -> Result<(), TaskAttemptFailure>,
) -> Result<(), TaskAttemptFailure> {
    let command = ShellCommand::parse(command).map_err(TaskAttemptFailure::Program)?;
    shell.arg("-ec").arg(command.guarded());

    let sh = Path::new("sh");
    let (exit_pipe, exit_pipe_writer) = io::pipe().map_err(Error::io_error_mapper("run", sh))?;
    let mut child = spawn_process(&mut shell).map_err(Error::io_error_mapper("run", sh))?;
    // From here on, stopping the task kills the command.
    control.register_child(&child);

    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let (Some(stdin), Some(stdout), Some(stderr)) = (stdin, stdout, stderr) else {
        return Err(TaskAttemptFailure::Program("it has no pipes".into()));
    };

    // Make standard input non-blocking, so that the feeder can watch the exit pipe while it waits.
    ioctl_fionbio(&stdin, true).map_err(|error| Error::io_error_mapper("run", sh)(error.into()))?;

    thread::scope(|scope| {
        // The helper threads must not receive the signals that are meant for the embedding program.
        let feeder = with_signals_blocked(|| {
            scope.spawn(|| feed(CommandStdin { pipe: stdin, exit_pipe: &exit_pipe }))
        });
        let stderr_reader = with_signals_blocked(|| scope.spawn(|| stderr_tail(stderr, &exit_pipe)));

        // If its output cannot be used, kill the command, so that the wait below ends.
        let read_result = read(stdout);
        if read_result.is_err() {
            control.kill_group();
        }

        // Once the command has exited, close the exit pipe so that both helper threads finish.
        let status = control.wait_for_child(&mut child).map_err(Error::io_error_mapper("wait for", sh));
        drop(exit_pipe_writer);
        let feed_result = feeder.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let stderr_output = stderr_reader.join().unwrap_or_default();

        // Report an error in feeding first: the result of a command that got only part of its input is meaningless.
        feed_result?;
        read_result?;
        let status = status?;
        if let Some(message) = command.failure_in(&stderr_output) {
            return Err(TaskAttemptFailure::Program(message));
        }
        if status.success() {
            return Ok(());
        }
        Err(TaskAttemptFailure::Program(format!("{stderr_output}{}", format_exit_status(status))))
    })
}

fn format_exit_status(status: ExitStatus) -> String {
    format!("({status})")
}

/// Reads a command's standard error until it is closed or `exit_pipe` becomes ready. Returns the last lines,
/// for a failure message.
fn stderr_tail(mut stderr: ChildStderr, exit_pipe: &PipeReader) -> String {
    let mut tail = Vec::new();
    let mut buffer = vec![0; PIPE_CAPACITY_BYTES];
    loop {
        let mut ready = [PollFd::new(&stderr, PollFlags::IN), PollFd::new(exit_pipe, PollFlags::IN)];
        let polled = retry_on_intr(|| poll(&mut ready, None));
        let [is_readable, has_exited] = ready.map(|pipe| !pipe.revents().is_empty());

        // Read even if the command has exited, because its last output may still be in the pipe.
        let length = if is_readable { stderr.read(&mut buffer).unwrap_or(0) } else { 0 };
        tail.extend_from_slice(&buffer[..length]);

        // Drop the oldest bytes, and then the rest of the line that was cut, unless it is the last line.
        if tail.len() > COMMAND_STDERR_TAIL_BYTES_MAX {
            tail.drain(..tail.len() - COMMAND_STDERR_TAIL_BYTES_MAX);
            let next_line = memchr(b'\n', tail.trim_ascii_end()).map_or(0, |end| end + 1);
            tail.drain(..next_line);
        }

        if polled.is_err() || length == 0 || has_exited {
            break;
        }
    }

    let mut message = String::from_utf8_lossy(&tail).into_owned();
    if !message.is_empty() && !message.ends_with('\n') {
        message.push('\n');
    }
    message
}

/// Calls `take` for each line that a command prints, without the line's newline. The last line needs no newline.
fn for_each_line(
    stdout: ChildStdout,
    control: &TaskAttemptControl,
    mut take: impl FnMut(&[u8]) -> Result<(), TaskAttemptFailure>,
) -> Result<(), TaskAttemptFailure> {
    let mut stdout = BufReader::with_capacity(COMMAND_IO_BUFFER_BYTES, stdout);
    // The start of a line whose end has not been read yet.
    let mut partial_line = Vec::new();
    loop {
        let buffer = stdout.fill_buf().map_err(Error::io_error_mapper("read from", Path::new("sh")))?;
        if buffer.is_empty() {
            return if partial_line.is_empty() { Ok(()) } else { take(&partial_line) };
        }

        let length = buffer.len();
        let mut unread = buffer;
        while let Some(end) = memchr(b'\n', unread) {
            if partial_line.is_empty() {
                take(&unread[..end])?;
            } else {
                partial_line.extend_from_slice(&unread[..end]);
                take(&partial_line)?;
                partial_line.clear();
            }
            unread = &unread[end + 1..];
        }

        partial_line.extend_from_slice(unread);
        if partial_line.len() > MAP_OUTPUT_PAIR_BYTES_MAX {
            return Err(TaskAttemptFailure::Program(format!(
                "it printed a line of more than {MAP_OUTPUT_PAIR_BYTES_MAX} bytes"
            )));
        }

        stdout.consume(length);
        control.add_progress(length as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reduces nothing in `dir` with this command.
    fn reduce_empty_input(
        command: &str,
        dir: &Path,
        control: &TaskAttemptControl,
    ) -> Result<(), TaskAttemptFailure> {
        let merge = SortedListMerge::new(control, [], 2, |_| unreachable!()).unwrap();
        run_reduce_command(command, merge, &dir.join("result"), dir, control)
    }

    #[test]
    fn output_of_a_reduce_command_counts_as_progress() {
        let dir = tempfile::tempdir().unwrap();
        let control = TaskAttemptControl::default();
        reduce_empty_input("echo 1 2 3 4 5", dir.path(), &control).unwrap();
        assert!(control.progress() >= 10, "{}", control.progress());
    }

    #[test]
    fn a_failure_shows_the_end_of_a_last_line_that_is_longer_than_the_tail() {
        let dir = tempfile::tempdir().unwrap();
        let control = TaskAttemptControl::default();
        let command = "printf '%03000d its last words\\n' 0 >&2; exit 3";
        let Err(TaskAttemptFailure::Program(message)) = reduce_empty_input(command, dir.path(), &control)
        else {
            panic!("the command must fail")
        };
        assert!(message.contains("0 its last words\n"), "{message}");
    }

    #[test]
    fn a_task_does_not_wait_for_a_background_process_that_holds_its_stdin() {
        let dir = tempfile::tempdir().unwrap();
        let control = TaskAttemptControl::default();
        let daemon =
            "i=0; until [ -e go ] || [ $i = 600 ]; do sleep 0.1; i=$((i+1)); done; [ -e go ] || touch alone";
        let command = format!("exec 3<&0; {{ {daemon}; }} <&3 > /dev/null 2>&1 &");
        let feed = |mut stdin: CommandStdin<'_>| {
            // A pipe holds 16 pages, which is 1 MiB with the largest pages.
            assert_eq!(stdin.write_all(&vec![0; 4 << 20]).unwrap_err().kind(), io::ErrorKind::BrokenPipe);
            Ok(())
        };
        run_with_pipes(shell_in(dir.path()), &command, &control, feed, |stdout| {
            for_each_line(stdout, &control, |_| Ok(()))
        })
        .unwrap();
        std::fs::write(dir.path().join("go"), "").unwrap();
        assert!(!dir.path().join("alone").exists());
    }

    #[test]
    fn a_task_does_not_wait_for_a_background_process_that_holds_its_stderr() {
        let dir = tempfile::tempdir().unwrap();
        let control = TaskAttemptControl::default();
        let daemon =
            "i=0; until [ -e go ] || [ $i = 600 ]; do sleep 0.1; i=$((i+1)); done; [ -e go ] || touch alone";
        let command = format!("{{ {daemon}; }} > /dev/null & echo its last words >&2; exit 3");
        let Err(TaskAttemptFailure::Program(stderr_output)) =
            reduce_empty_input(&command, dir.path(), &control)
        else {
            panic!("the command must fail")
        };
        std::fs::write(dir.path().join("go"), "").unwrap();
        assert!(stderr_output.starts_with("its last words\n"), "{stderr_output}");
        assert!(!dir.path().join("alone").exists());
    }
}
