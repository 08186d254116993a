//! Builds a plan: finds the input, claims the output location, and stages the job's files.

use crate::batches::batches;
use crate::folder::{Folder, TEMPORARY};
use crate::output::take;
use crate::shared::Shared;
use crate::sources::sources;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};
use synod_mapreduce::{Bad, Job, Plan, asks_for_file, splits};
use synod_s3::client::{Account, Buckets, Place};

/// The variables that set a program's language, collation and time zone.
const LOCALE: [&str; 6] = ["LANG", "LC_ALL", "LC_COLLATE", "LC_CTYPE", "LC_NUMERIC", "TZ"];

/// Maximum bytes of a program scanned for the input file variables.
const PROGRAM_READ: u64 = 16 << 20;

/// A job with its input, output and files.
#[derive(Clone, Debug)]
pub struct Wanted {
    /// The job spec.
    pub job: Job,
    /// Files, directories and glob patterns, local or in buckets.
    pub input: Vec<String>,
    /// Whether to read subdirectories.
    pub recursive: bool,
    /// A directory that does not exist yet, or `s3://BUCKET/PREFIX`.
    pub output: String,
    /// Files to ship to each task's working directory: `PATH` or `PATH#NAME`.
    pub files: Vec<String>,
    /// The base directory for relative paths.
    pub base: PathBuf,
    /// Whether the tasks run on other machines.
    pub elsewhere: bool,
}

/// The reason a job cannot start.
#[derive(Debug)]
pub enum Refused {
    /// The input is missing or unusable.
    Input(String),
    /// A setting is invalid.
    Settings(String),
    /// The output already exists.
    Exists(String),
    /// An I/O error occurred.
    Io(String),
}

impl Refused {
    /// Returns the exit code that Hadoop uses.
    pub fn code(&self) -> i32 {
        match self {
            Refused::Input(_) => 2,
            Refused::Settings(_) => 3,
            Refused::Exists(_) => 4,
            Refused::Io(_) => 5,
        }
    }
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Refused::Input(why)
        | Refused::Settings(why)
        | Refused::Exists(why)
        | Refused::Io(why)) = self;
        write!(f, "{why}")
    }
}

impl From<Bad> for Refused {
    fn from(Bad(why): Bad) -> Refused {
        Refused::Settings(why)
    }
}

pub(crate) fn io_at(path: &Path) -> impl Fn(io::Error) -> Refused {
    move |e| Refused::Io(format!("{}: {e}", path.display()))
}

/// A job that has claimed its output location.
#[derive(Debug)]
pub struct Prepared {
    /// The execution plan.
    pub plan: Plan,
    /// The local working directory.
    pub folder: Folder,
    /// The storage shared by the job's machines.
    pub shared: Shared,
    /// The S3 client for input and output in buckets.
    pub buckets: Option<Buckets>,
    /// The directory that contains `_temporary`. It is the output, unless that is in a bucket.
    pub(crate) output: PathBuf,
    pub(crate) bucket: Option<Place>,
    _lock: File,
}

/// Returns an S3 client if any name is an `s3://` URL. Credentials and endpoint come from the
/// `AWS_*` variables.
pub fn buckets_for<'a>(
    names: impl IntoIterator<Item = &'a String>,
) -> Result<Option<Buckets>, Refused> {
    if !names.into_iter().any(|name| name.starts_with("s3://")) {
        return Ok(None);
    }
    let account = Account::of(|name| std::env::var(name).ok());
    account.and_then(Buckets::open).map(Some).map_err(Refused::Settings)
}

/// Finds the input, claims the output location, and writes the plan.
pub fn prepare(wanted: &Wanted, version: &str) -> Result<Prepared, Refused> {
    wanted.job.check()?;
    let names = || wanted.input.iter().chain([&wanted.output]);
    if let Some(bad) = names().find(|n| n.starts_with("s3://") && Place::read(n).is_none()) {
        return Err(Refused::Settings(format!("{bad:?} names no bucket: say s3://BUCKET/PREFIX")));
    }
    let buckets = buckets_for(names())?;
    let sources = sources(wanted, buckets.as_ref())?;
    let files = files(wanted)?;
    let per_file = wanted.job.per_file || asks_its_file(wanted, files.values());
    let splits = match wanted.job.lines_each {
        0 => splits(&sources, wanted.job.split, per_file).map_err(Refused::Input)?,
        lines => batches(&sources, lines, buckets.as_ref())?,
    };
    let output = take(wanted, buckets.as_ref())?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let id = format!("job_{now}_{:04}", std::process::id() % 10_000);
    let bucket = output.bucket.as_ref();
    let temporary = output.folder.join(TEMPORARY);
    let folder = match wanted.elsewhere && bucket.is_none() {
        true => Folder::open(&temporary, &id).map_err(io_at(&temporary))?,
        false => Folder::at(&temporary),
    };
    folder.make().map_err(|e| Refused::Io(e.to_string()))?;
    folder.bring(&files).map_err(io_at(folder.path()))?;
    let own = |name: &str| std::env::var(name).ok().map(|value| (name.to_owned(), value));
    let locale: BTreeMap<_, _> = LOCALE.into_iter().filter_map(own).collect();
    let plan = Plan {
        version: version.into(),
        id,
        job: wanted.job.clone(),
        splits,
        per_file,
        locale,
        folder: text(folder.path())?,
        bucket: bucket.map(Place::to_string),
        shared: bucket.filter(|_| wanted.elsewhere).map(|place| place.join(TEMPORARY).to_string()),
    };
    let shared = Shared::of(&plan, buckets.as_ref());
    let here = Shared::Folder(folder.path().to_owned());
    here.write_plan(&plan).map_err(|e| Refused::Io(e.to_string()))?;
    if plan.shared.is_some() {
        let brought = shared.write_plan(&plan).and_then(|()| shared.bring(&folder.files()));
        brought.map_err(|e| Refused::Io(e.to_string()))?;
    }
    let (output, bucket, _lock) = (output.folder, output.bucket, output.lock);
    Ok(Prepared { plan, folder, shared, buckets, output, bucket, _lock })
}

pub(crate) fn text(path: &Path) -> Result<String, Refused> {
    let text = path.to_str().map(str::to_owned);
    text.ok_or_else(|| Refused::Input(format!("{path:?}: a name that is not UTF-8 is not read")))
}

/// Collects the listed files and those named in the commands, keyed by their names in a task's
/// directory.
fn files(wanted: &Wanted) -> Result<BTreeMap<PathBuf, PathBuf>, Refused> {
    let mut named = BTreeMap::new();
    for file in &wanted.files {
        let (path, name) = match file.split_once('#') {
            Some((path, name)) => (path, PathBuf::from(name)),
            None => (&file[..], Path::new(file).file_name().unwrap_or_default().into()),
        };
        let path = wanted.base.join(path);
        if !path.is_file() {
            let why = if path.is_dir() { "is a folder" } else { "is not there" };
            return Err(Refused::Settings(format!("files: {} {why}", path.display())));
        }
        if !is_below(&name) {
            return Err(Refused::Settings(format!("files: {name:?} is no name of a file")));
        }
        named.insert(name, path);
    }
    let job = &wanted.job;
    let commands =
        [("mapper", &job.mapper), ("combiner", &job.combiner), ("reducer", &job.reducer)];
    for (role, command) in commands {
        // Check only `./` paths: other programs may be in `PATH` where the task runs.
        let own =
            command.first().map(Path::new).filter(|word| word.starts_with(".") && is_below(word));
        if let Some(name) = own {
            let known = named.contains_key(&name.components().skip(1).collect::<PathBuf>());
            if !known && !wanted.base.join(name).exists() {
                let why = format!("{role}: {} is not there", wanted.base.join(name).display());
                return Err(Refused::Settings(why));
            }
        }
    }
    for word in [&job.mapper, &job.combiner, &job.reducer].into_iter().flatten() {
        let (name, path) = (Path::new(word), wanted.base.join(word));
        if is_below(name) && path.is_file() {
            named.entry(name.components().collect()).or_insert(path);
        }
    }
    Ok(named)
}

/// Returns whether the mapper or one of the job's files refers to the input file variables.
fn asks_its_file<'a>(wanted: &Wanted, files: impl Iterator<Item = &'a PathBuf>) -> bool {
    let words = &wanted.job.mapper;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let installed = words.first().filter(|word| !word.contains('/')).and_then(|name| {
        std::env::split_paths(&path).map(|folder| folder.join(name)).find(|path| path.is_file())
    });
    let named = words.iter().map(|word| wanted.base.join(word));
    words.iter().any(|word| asks_for_file(word.as_bytes()))
        || files.cloned().chain(installed).chain(named).any(|path| {
            let mut text = Vec::new();
            // A file that is unreadable here cannot run here either.
            let read = File::open(path).map(|file| file.take(PROGRAM_READ).read_to_end(&mut text));
            read.is_ok() && asks_for_file(&text)
        })
}

/// Returns whether a path is relative and stays inside its base directory.
fn is_below(path: &Path) -> bool {
    let plain = |part: Component| matches!(part, Component::Normal(_) | Component::CurDir);
    path.components().all(plain) && path.file_name().is_some()
}
