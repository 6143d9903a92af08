//! A job's progress on stderr: a progress bar on a terminal, otherwise an occasional line.

use std::io;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle, TermLike};
use raftmap::mapreduce::{Progress, Stage, Tally};
use serde_json::{Value, json};
use tokio::sync::watch::{self, Receiver, Sender};

use crate::cli::terminal::output;
use crate::cli::terminal::stderr::{self, Live, say};

/// Minimum interval between progress lines.
const LINES: Duration = Duration::from_secs(1);

pub(super) struct View {
    /// `None` unless stderr is a terminal.
    bar: Option<ProgressBar>,
    sender: Sender<Progress>,
    progress: Receiver<Progress>,
}

impl View {
    pub(super) fn new() -> Self {
        let (sender, progress) = watch::channel(Progress::default());
        let bar = Live::new().is_seen().then(|| {
            let bar =
                ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::term_like(Box::new(Terminal)));
            // The template is a constant. Should it be invalid, fall back to the plain bar.
            match ProgressStyle::with_template("{bar:20} {wide_msg}") {
                Ok(style) => bar.with_style(style),
                Err(_) => bar,
            }
        });
        Self { bar, sender, progress }
    }

    pub(super) fn sender(&self) -> Sender<Progress> {
        self.sender.clone()
    }

    /// Displays progress updates for as long as it is polled.
    pub(super) async fn follow(&self) -> std::convert::Infallible {
        let mut progress = self.progress.clone();
        let (mut said, mut at) = (String::new(), None::<Instant>);
        while progress.changed().await.is_ok() {
            let progress = progress.borrow_and_update().clone();
            let words = words(&progress);
            if let Some(bar) = &self.bar {
                bar.set_length((progress.maps.all + progress.reduces.all).into());
                bar.set_message(words);
                bar.set_position((progress.maps.done + progress.reduces.done).into());
            } else if words != said && at.is_none_or(|at| at.elapsed() >= LINES) {
                output::note(&format!("raftmap: {words}"));
                (said, at) = (words, Some(Instant::now()));
            }
        }
        std::future::pending().await
    }

    /// Clears the progress bar.
    pub(super) fn finish(&self) {
        self.bar.iter().for_each(ProgressBar::finish_and_clear);
    }
}

/// A terminal that writes through the stderr queue, so that drawing never blocks.
#[derive(Debug)]
struct Terminal;

impl Terminal {
    /// Moves the cursor with an ANSI escape sequence.
    fn go(steps: usize, direction: char) -> io::Result<()> {
        if steps > 0 {
            say(format!("\x1b[{steps}{direction}").as_bytes());
        }
        Ok(())
    }
}

impl TermLike for Terminal {
    fn width(&self) -> u16 {
        stderr::width()
    }

    fn move_cursor_up(&self, lines: usize) -> io::Result<()> {
        Self::go(lines, 'A')
    }

    fn move_cursor_down(&self, lines: usize) -> io::Result<()> {
        Self::go(lines, 'B')
    }

    fn move_cursor_right(&self, columns: usize) -> io::Result<()> {
        Self::go(columns, 'C')
    }

    fn move_cursor_left(&self, columns: usize) -> io::Result<()> {
        Self::go(columns, 'D')
    }

    fn write_line(&self, text: &str) -> io::Result<()> {
        self.write_str(&format!("{text}\n"))
    }

    fn write_str(&self, text: &str) -> io::Result<()> {
        say(text.as_bytes());
        Ok(())
    }

    fn clear_line(&self) -> io::Result<()> {
        self.write_str("\r\x1b[2K")
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

fn words(progress: &Progress) -> String {
    let part = |name: &str, tally: &Tally| match tally.under_way {
        0 => format!("{name} {}/{}", tally.done, tally.all),
        some => format!("{name} {}/{}, {some} under way", tally.done, tally.all),
    };
    let again = progress.maps.given_again + progress.reduces.given_again;
    let again = if again == 0 { String::new() } else { format!("; {again} reassigned") };
    format!("{}; {}{again}", part("map", &progress.maps), part("reduce", &progress.reduces))
}

/// The summary of a finished job.
pub(super) fn end(progress: &Progress, took: Duration) -> String {
    let results = match progress.reduces.all {
        1 => format!("{}/mr-out-0", progress.out),
        all => format!("{}/mr-out-0 … mr-out-{}", progress.out, all - 1),
    };
    if progress.before {
        let done = format!("the job `{}` is done already: {results}", progress.name);
        return match progress.changed {
            false => done,
            true => {
                format!("{done}\nthe files have changed since, and the results have not: {}", progress.anew())
            }
        };
    }
    format!("{results}\n{} in {:.1} s", words(progress), took.as_secs_f64())
}

pub(super) fn end_json(progress: &Progress, took: Duration) -> Value {
    let mut object = object(progress);
    object["before"] = progress.before.into();
    object["changed"] = progress.changed.into();
    object["seconds"] = ((took.as_secs_f64() * 1_000.0).round() / 1_000.0).into();
    object
}

/// One row per job. For a single job, also lists the worker of each task.
pub(super) fn table(jobs: &[Progress]) -> String {
    let row = |job: &Progress| {
        let again = job.maps.given_again + job.reduces.given_again;
        let of = |tally: &Tally| format!("{}/{}", tally.done, tally.all);
        let under_way = (job.maps.under_way + job.reduces.under_way).to_string();
        vec![
            job.name.clone(),
            stage(job).into(),
            of(&job.maps),
            of(&job.reduces),
            under_way,
            again.to_string(),
        ]
    };
    let heading = ["job", "state", "map", "reduce", "under way", "reassigned"];
    let mut text = output::table(&heading, &jobs.iter().map(row).collect::<Vec<_>>(), 2);
    if let [job] = jobs {
        for hand in &job.hands {
            text.push_str(&format!("\n{}: {}", hand.task, hand.by));
        }
        if let Stage::Failed(said) = &job.stage {
            text.push_str(&format!("\n{said}"));
        }
    }
    text
}

pub(super) fn objects(jobs: &[Progress]) -> Value {
    json!({ "jobs": jobs.iter().map(object).collect::<Vec<_>>() })
}

fn stage(job: &Progress) -> &'static str {
    match job.stage {
        Stage::Running => "running",
        Stage::Failed(_) => "failed",
        Stage::Done => "done",
        _ => "unknown",
    }
}

fn object(job: &Progress) -> Value {
    let tally = |tally: &Tally| json!({ "all": tally.all, "done": tally.done, "under_way": tally.under_way });
    let hands = job.hands.iter().map(|hand| json!({ "task": hand.task, "by": hand.by }));
    let said = if let Stage::Failed(said) = &job.stage { said.clone().into() } else { Value::Null };
    json!({
        "job": job.name,
        "state": stage(job),
        "said": said,
        "out": job.out,
        "map": tally(&job.maps),
        "reduce": tally(&job.reduces),
        "given_again": job.maps.given_again + job.reduces.given_again,
        "failed": job.failed,
        "workers": hands.collect::<Vec<_>>(),
    })
}
