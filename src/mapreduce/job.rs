//! How a job is asked for, and how it comes into the map, or is found there.

use std::fs;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::error::Error;
use super::input::look;
use super::place::{Place, clear_others, in_the_way};
use super::program::Program;
use super::record::{
    FORMAT, Kind, Record, State, Task, Words, all_runs, job_key, one_run, page_key, pages, tasks_of,
};
use super::sorter::REDUCERS_MAX;
use super::store::{Read, Store, parse};
use crate::Scan;

/// Map tasks of one job.
const MAPS_MAX: u64 = 1_000_000;
/// A job's name is part of keys.
const NAME_MAX: usize = 200;
/// Below this, a worker that only waits for its turn on a busy machine would lose its tasks.
const PATIENCE_MIN: Duration = Duration::from_millis(500);

/// A job: which files, where the results go, and how the work is cut up.
///
/// Whoever asks for a job that is in the map already, with the same words, goes on with it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Job {
    /// What others know it by. At first the name of the folder for its results.
    pub name: String,
    /// What to map; names as they are handed to the program, from the current directory on where they are
    /// relative.
    pub files: Vec<PathBuf>,
    /// The folder for the results, `mr-out-0` and so on. It is made, or empty.
    pub out: PathBuf,
    /// Reduce tasks, 1 to 65,535: one result for each. Default 10.
    pub reducers: u32,
    /// Text files over this many bytes are cut at line ends, into a map task for each part; compressed files and whatever
    /// else is not plain text stay whole. Default 64 MiB.
    pub split: u64,
    /// A task whose worker is silent for this long is given to somebody else; at least half a second. Default
    /// 10 s.
    #[doc(alias("task_timeout"))]
    pub patience: Duration,
}

impl Job {
    /// A job with everything else at its default.
    pub fn new(files: impl IntoIterator<Item = impl Into<PathBuf>>, out: impl Into<PathBuf>) -> Self {
        let out = out.into();
        Self {
            name: out.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            files: files.into_iter().map(Into::into).collect(),
            out,
            reducers: 10,
            split: 64 << 20,
            patience: Duration::from_secs(10),
        }
    }

    /// Finds out whether it can be begun: every file can be read, and the folder for the results is free.
    /// Makes nothing.
    ///
    /// # Errors
    /// What is in the way.
    pub fn check(&self) -> Result<(), Error> {
        let words = self.words(&Program::commands("", ""))?;
        look(Path::new(&words.dir), &self.names()?, self.split)?;
        self.check_out(Path::new(&words.out))
    }

    fn check_out(&self, out: &Path) -> Result<(), Error> {
        let Some(other) = in_the_way(out, &self.name)? else { return Ok(()) };
        Err(Error::Refused(format!(
            "{} exists and has `{other}` in it: name a new folder, or empty this one",
            self.out.display()
        )))
    }

    fn names(&self) -> Result<Vec<String>, Error> {
        self.inputs().map(text).collect()
    }

    /// The files, without the folder of the results: from the second call on, `--out results *` names that,
    /// too.
    fn inputs(&self) -> impl Iterator<Item = &Path> {
        let (name, out) = (self.out.file_name(), folder(&self.out));
        let is_out = move |file: &Path| file.file_name() == name && folder(file) == out;
        self.files.iter().map(PathBuf::as_path).filter(move |file| !is_out(file))
    }

    /// Whether the files have another size than those of which the results were made.
    pub(super) fn has_changed(&self, record: &Record) -> bool {
        let size = |file: &Path| fs::metadata(file).ok().map(|metadata| metadata.len());
        let bytes: Option<u64> = self.inputs().map(size).sum();
        bytes.is_some_and(|bytes| bytes != record.bytes)
    }

    fn words(&self, program: &Program) -> Result<Words, Error> {
        let refuse = |words: String| Err(Error::Refused(words));
        let odd = |character: char| character == '/' || character.is_control();
        if self.name.is_empty() {
            let out = self.out.display();
            return refuse(format!("the folder `{out}` gives the job no name: add --job NAME"));
        }
        if self.name.len() > NAME_MAX || self.name.contains(odd) {
            return refuse(format!(
                "`{}` is no name for a job: 1 to {NAME_MAX} bytes without `/` are",
                self.name.escape_debug()
            ));
        }
        if !(1..=REDUCERS_MAX).contains(&self.reducers) {
            return refuse(format!("{} reducers: 1 to {REDUCERS_MAX} are possible", self.reducers));
        }
        if self.split == 0 {
            return refuse("a split of 0 bytes: at least 1 is needed".into());
        }
        if self.patience < PATIENCE_MIN {
            return refuse(format!("a patience of {:?}: {PATIENCE_MIN:?} is the least", self.patience));
        }
        let (map, reduce) = program.words();
        let dir = std::env::current_dir().map_err(Error::file("use", Path::new(".")))?;
        let mut names = blake3::Hasher::new();
        let files = self.names()?;
        if files.is_empty() {
            return refuse("there are no files to map: name at least one".into());
        }
        for name in &files {
            names.update(name.as_bytes()).update(&[0]);
        }
        Ok(Words {
            map,
            reduce,
            reducers: self.reducers,
            // However it is typed, as far as that can be told without a look at the disk.
            out: text(&dir.join(&self.out).components().collect::<PathBuf>())?,
            dir: text(&dir)?,
            split: self.split,
            files: files.len().try_into().unwrap_or(u32::MAX),
            names: names.finalize().to_hex()[..16].into(),
        })
    }
}

/// A number that nobody else has drawn.
pub(super) fn fresh() -> u64 {
    RandomState::new().build_hasher().finish()
}

/// The folder itself, however it is named.
fn folder(path: &Path) -> PathBuf {
    fs::canonicalize(path).unwrap_or_else(|_| path.into())
}

/// The map holds names as text.
fn text(path: &Path) -> Result<String, Error> {
    let refuse = || Error::Refused(format!("{} is not UTF-8: give it another name", path.display()));
    path.to_str().map(str::to_owned).ok_or_else(refuse)
}

/// Finds the job, or makes it. A job that has failed goes on.
pub(super) async fn begin(store: &Store, job: &Job, program: &Program) -> Result<Record, Error> {
    let (words, key) = (job.words(program)?, job_key(&job.name));
    loop {
        let found = find(store, &job.name).await?;
        let begun = match found {
            Some(found) => go_on(store, job, &key, &words, found).await?,
            None => make(store, job, &key, &words).await?,
        };
        // Otherwise somebody else was quicker.
        if let Some(record) = begun {
            return Ok(record);
        }
    }
}

/// The job of this name.
pub(super) async fn find(store: &Store, name: &str) -> Result<Option<Read<Record>>, Error> {
    let found: Option<Read<serde_json::Value>> = store.get(&job_key(name)).await?;
    let Some(found) = found else { return Ok(None) };
    check_format(name, &found.value)?;
    let value = serde_json::from_value(found.value);
    let value = value.map_err(|error| Error::Damaged(format!("the map's `{}`: {error}", job_key(name))))?;
    Ok(Some(Read { version: found.version, value }))
}

/// Another format need not have the same fields.
pub(super) fn check_format(name: &str, record: &serde_json::Value) -> Result<(), Error> {
    let format = record.get("format").and_then(serde_json::Value::as_u64);
    if format == Some(FORMAT.into()) {
        return Ok(());
    }
    let format = format.map_or("none".into(), |format| format.to_string());
    Err(Error::Refused(format!(
        "the job `{name}` has format {format}, this program knows {FORMAT}: use the other one"
    )))
}

async fn go_on(
    store: &Store,
    job: &Job,
    key: &str,
    words: &Words,
    found: Read<Record>,
) -> Result<Option<Record>, Error> {
    let (place, version, record) = (Place::of(&job.name, &found.value), found.version, found.value);
    let refuse = |difference: String| {
        Err(Error::Refused(format!(
            "there is a job `{}` that was asked for differently: {difference}. Ask in the same words to go on with it, or name \
             another one; {}",
            job.name,
            place.anew()
        )))
    };
    if let Some(difference) = difference(&record.words, words) {
        return refuse(difference);
    }
    if !record.is_done() {
        place.check()?;
    }
    if let Some((kind, difference)) = other_command(&record.words, words) {
        if record.is_done() || !begin_again(store, &job.name, &record, kind).await? {
            return refuse(format!("{difference}, and some of the work is done"));
        }
        if record.state == State::Running {
            // Whoever works by the old command leaves first.
            let state = State::Failed { what: "somebody asks for another command".into(), said: difference };
            store.swap(key, version, &Record { state, ..record }).await?;
            return Ok(None);
        }
    }
    let patience_ms = job.patience.as_millis().try_into().unwrap_or(u64::MAX);
    let next = match record.state {
        State::Done { .. } => return Ok(Some(record)),
        State::Running if record.patience_ms == patience_ms => return Ok(Some(record)),
        State::Running => Record { patience_ms, ..record },
        State::Failed { .. } => {
            let (map, reduce) = (words.map.clone(), words.reduce.clone());
            let words = Words { map, reduce, ..record.words };
            let round = record.round.saturating_add(1);
            Record { state: State::Running, round, patience_ms, words, ..record }
        }
    };
    Ok(store.swap(key, version, &next).await?.map(|_| next))
}

/// Writes each task of a kind anew, as one that waits: whoever still has it finds out before he can end it.
/// `false`: some are done.
async fn begin_again(store: &Store, name: &str, record: &Record, kind: Kind) -> Result<bool, Error> {
    loop {
        let mut all = true;
        for pair in store.scan(Scan::prefix(tasks_of(name, &record.run, kind))).await? {
            let key = String::from_utf8_lossy(&pair.key);
            let task: Task = parse(&key, &pair.value)?;
            if task.is_done() {
                return Ok(false);
            }
            let next = Task { given: task.given, round: record.round.saturating_add(1), ..Task::default() };
            all &= next == task || store.swap(&key, pair.version, &next).await?.is_some();
        }
        if all {
            return Ok(true);
        }
    }
}

/// The first thing that was asked for differently, and can only be asked for once.
fn difference(there: &Words, asked: &Words) -> Option<String> {
    let is_same = there.out == asked.out || folder(Path::new(&there.out)) == folder(Path::new(&asked.out));
    let out = if is_same { None } else { differs("the folder for results", &there.out, &asked.out) };
    differs("reducers", &there.reducers, &asked.reducers)
        .or(out)
        .or_else(|| differs("the current directory", &there.dir, &asked.dir))
        .or_else(|| differs("split", &there.split, &asked.split))
        .or_else(|| differs("the number of files", &there.files, &asked.files))
        .or_else(|| {
            (there.names != asked.names).then(|| "the files have other names, or another order".into())
        })
}

/// The tasks for which there is another command.
fn other_command(there: &Words, asked: &Words) -> Option<(Kind, String)> {
    let command = |words: &Option<String>| words.clone().unwrap_or_else(|| "a Rust program".into());
    let map = differs("map", &command(&there.map), &command(&asked.map));
    let map = map.map(|difference| (Kind::Map, difference));
    let reduce = || differs("reduce", &command(&there.reduce), &command(&asked.reduce));
    map.or_else(|| reduce().map(|difference| (Kind::Reduce, difference)))
}

fn differs<T: PartialEq + std::fmt::Debug>(what: &str, there: &T, asked: &T) -> Option<String> {
    (there != asked).then(|| format!("{what} is {there:?} there, and not {asked:?}"))
}

async fn make(store: &Store, job: &Job, key: &str, words: &Words) -> Result<Option<Record>, Error> {
    let files = look(Path::new(&words.dir), &job.names()?, job.split)?;
    let maps: u64 = files.iter().map(|file| file.parts(job.split)).sum();
    if maps > MAPS_MAX {
        return Err(Error::Refused(format!(
            "{maps} map tasks: {MAPS_MAX} are the most, so choose a larger split"
        )));
    }
    job.check_out(Path::new(&words.out))?;
    let pages = pages(&files);
    let record = Record {
        format: FORMAT,
        state: State::Running,
        run: format!("{:016x}", fresh()),
        round: 0,
        patience_ms: job.patience.as_millis().try_into().unwrap_or(u64::MAX),
        bytes: files.iter().map(|file| file.1).sum(),
        maps: maps as u32,
        pages: pages.len() as u32,
        words: words.clone(),
    };
    let place = Place::of(&job.name, &record);
    let is_new = !place.out.exists();
    let made = async {
        place.make()?;
        // Another job may have looked at the same moment.
        job.check_out(&place.out)?;
        for (number, page) in (0..).zip(&pages) {
            store.swap(&page_key(&job.name, &record.run, number), 0, page).await?;
        }
        store.swap(key, 0, &record).await
    };
    let made = made.await;
    match made {
        Ok(Some(version)) => {
            // Whoever wanted to make this job before and died left a folder and pages, and late workers of an
            // older one a task.
            clear_others(&job.name, &place);
            let (all, ours) = (all_runs(&job.name), one_run(&job.name, &record.run));
            store.clear(&all, |key| !key.starts_with(ours.as_bytes()), version).await?;
            Ok(Some(record))
        }
        // Whether the job is in the map is not known: it may need its folder.
        Err(Error::Map(error)) => Err(error.into()),
        Ok(None) | Err(_) => {
            place.clean();
            if is_new {
                let _used = fs::remove_dir(&place.out);
            }
            store.clear(&one_run(&job.name, &record.run), |_| true, u64::MAX).await?;
            made.map(|_| None)
        }
    }
}
