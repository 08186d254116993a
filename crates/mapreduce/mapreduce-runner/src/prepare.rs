//! Builds a plan: finds the input, claims the output location, and stages the job's files.

use crate::input_files::resolve_inputs;
use crate::line_splits::split_by_lines;
use crate::output::claim_output;
use crate::shared_store::SharedStore;
use crate::work_dir::{TEMPORARY, WorkDir};
use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Component, Path, PathBuf};
use synod_mapreduce::{InvalidJob, Job, Plan, plan_splits, uses_input_file_vars};
use synod_s3_client::{S3Account, S3Client, S3Url};

/// The variables that set a program's language, collation and time zone.
const LOCALE_VARIABLES: [&str; 6] =
    ["LANG", "LC_ALL", "LC_COLLATE", "LC_CTYPE", "LC_NUMERIC", "TZ"];

/// Maximum bytes of a program scanned for the input file variables.
const MAX_SCAN_BYTES: u64 = 16 << 20;

/// A job with its input, output and files.
#[derive(Clone, Debug)]
pub struct JobRequest {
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
    pub remote: bool,
}

/// The reason a job cannot start.
#[derive(Debug)]
pub enum JobError {
    /// The input is missing or unusable.
    Input(String),
    /// A setting is invalid.
    Settings(String),
    /// The output already exists.
    Exists(String),
    /// An I/O error occurred.
    Io(String),
}

impl JobError {
    /// Returns the exit code that Hadoop uses.
    pub fn exit_code(&self) -> i32 {
        match self {
            JobError::Input(_) => 2,
            JobError::Settings(_) => 3,
            JobError::Exists(_) => 4,
            JobError::Io(_) => 5,
        }
    }
}

impl fmt::Display for JobError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (JobError::Input(reason)
        | JobError::Settings(reason)
        | JobError::Exists(reason)
        | JobError::Io(reason)) = self;
        write!(f, "{reason}")
    }
}

impl From<InvalidJob> for JobError {
    fn from(InvalidJob(reason): InvalidJob) -> JobError {
        JobError::Settings(reason)
    }
}

pub(crate) fn io_error_at(path: &Path) -> impl Fn(io::Error) -> JobError {
    move |e| JobError::Io(format!("{}: {e}", path.display()))
}

/// A job that has claimed its output location.
#[derive(Debug)]
pub struct PreparedJob {
    /// The execution plan.
    pub plan: Plan,
    /// The local working directory.
    pub work_dir: WorkDir,
    /// The storage shared by the job's machines.
    pub shared: SharedStore,
    /// The S3 client for input and output in buckets.
    pub s3: Option<S3Client>,
    /// The directory that contains `_temporary`. It is the output, unless that is in a bucket.
    pub(crate) output: PathBuf,
    pub(crate) bucket: Option<S3Url>,
    _lock: File,
}

/// Returns an S3 client if any name is an `s3://` URL. Credentials and endpoint come from the
/// `AWS_*` variables.
pub fn s3_client_for<'a>(
    names: impl IntoIterator<Item = &'a String>,
) -> Result<Option<S3Client>, JobError> {
    if !names.into_iter().any(|name| name.starts_with("s3://")) {
        return Ok(None);
    }
    let account = S3Account::from_env(|name| std::env::var(name).ok());
    account.and_then(S3Client::open).map(Some).map_err(JobError::Settings)
}

/// Finds the input, claims the output location, and writes the plan.
pub fn prepare(request: &JobRequest, version: &str) -> Result<PreparedJob, JobError> {
    request.job.validate()?;
    let names = || request.input.iter().chain([&request.output]);
    if let Some(bad) = names().find(|n| n.starts_with("s3://") && S3Url::parse(n).is_none()) {
        return Err(JobError::Settings(format!(
            "{bad:?} has no bucket name: expected s3://BUCKET/PREFIX"
        )));
    }
    let s3 = s3_client_for(names())?;
    let sources = resolve_inputs(request, s3.as_ref())?;
    let files = collect_files(request)?;
    let per_file = request.job.per_file || needs_per_file(request, files.values());
    let splits = match request.job.lines_per_map {
        0 => plan_splits(&sources, request.job.split, per_file).map_err(JobError::Input)?,
        lines => split_by_lines(&sources, lines, s3.as_ref())?,
    };
    let output = claim_output(request, s3.as_ref())?;
    let now = synod_clock::now_ms();
    let id = format!("job_{now}_{:04}", std::process::id() % 10_000);
    let bucket = output.bucket.as_ref();
    let temporary = output.dir.join(TEMPORARY);
    let work_dir = if request.remote && bucket.is_none() {
        WorkDir::new_shared(&temporary, &id).map_err(io_error_at(&temporary))?
    } else {
        WorkDir::from_path(&temporary)
    };
    work_dir.create().map_err(|e| JobError::Io(e.to_string()))?;
    work_dir.stage_files(&files).map_err(io_error_at(work_dir.path()))?;
    let inherit = |name: &str| std::env::var(name).ok().map(|value| (name.to_owned(), value));
    let locale: BTreeMap<_, _> = LOCALE_VARIABLES.into_iter().filter_map(inherit).collect();
    let plan = Plan {
        version: version.into(),
        id,
        job: request.job.clone(),
        splits,
        per_file,
        locale,
        work_dir: path_to_string(work_dir.path())?,
        bucket: bucket.map(S3Url::to_string),
        shared: bucket.filter(|_| request.remote).map(|place| place.join(TEMPORARY).to_string()),
    };
    let shared = SharedStore::for_plan(&plan, s3.as_ref());
    let local_store = SharedStore::Dir(work_dir.path().to_owned());
    local_store.write_plan(&plan).map_err(|e| JobError::Io(e.to_string()))?;
    if plan.shared.is_some() {
        // Variables may be passwords, which the bucket's readers must not get.
        let mut public = plan.clone();
        public.job.env.clear();
        let staged =
            shared.write_plan(&public).and_then(|()| shared.upload_files(&work_dir.files_dir()));
        staged.map_err(|e| JobError::Io(e.to_string()))?;
    }
    let (output, bucket, _lock) = (output.dir, output.bucket, output.lock);
    Ok(PreparedJob { plan, work_dir, shared, s3, output, bucket, _lock })
}

pub(crate) fn path_to_string(path: &Path) -> Result<String, JobError> {
    let text = path.to_str().map(str::to_owned);
    text.ok_or_else(|| JobError::Input(format!("{path:?}: file names must be valid UTF-8")))
}

/// Collects the listed files and those named in the commands, keyed by their names in a task's
/// directory.
fn collect_files(request: &JobRequest) -> Result<BTreeMap<PathBuf, PathBuf>, JobError> {
    let mut by_name = BTreeMap::new();
    for file in &request.files {
        let (path, name) = match file.split_once('#') {
            Some((path, name)) => (path, PathBuf::from(name)),
            None => (&file[..], Path::new(file).file_name().unwrap_or_default().into()),
        };
        let path = request.base.join(path);
        if !path.is_file() {
            let reason = if path.is_dir() { "is a directory" } else { "does not exist" };
            return Err(JobError::Settings(format!("files: {} {reason}", path.display())));
        }
        if !is_contained(&name) {
            return Err(JobError::Settings(format!("files: {name:?} is not a valid file name")));
        }
        by_name.insert(name, path);
    }
    let job = &request.job;
    let commands =
        [("mapper", &job.mapper), ("combiner", &job.combiner), ("reducer", &job.reducer)];
    for (role, command) in commands {
        // Check only `./` paths: other programs may be in `PATH` where the task runs.
        let local_program =
            command.first().map(Path::new).filter(|arg| arg.starts_with(".") && is_contained(arg));
        if let Some(name) = local_program {
            let is_shipped = by_name.contains_key(&name.components().skip(1).collect::<PathBuf>());
            if !is_shipped && !request.base.join(name).exists() {
                let reason =
                    format!("{role}: {} does not exist", request.base.join(name).display());
                return Err(JobError::Settings(reason));
            }
        }
    }
    for arg in [&job.mapper, &job.combiner, &job.reducer].into_iter().flatten() {
        let name = Path::new(arg);
        let path = request.base.join(arg);
        if is_contained(name) && path.is_file() {
            by_name.entry(name.components().collect()).or_insert(path);
        }
    }
    Ok(by_name)
}

/// Returns whether the mapper or one of the job's files refers to the input file variables.
fn needs_per_file<'a>(request: &JobRequest, files: impl Iterator<Item = &'a PathBuf>) -> bool {
    let args = &request.job.mapper;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let installed = args.first().filter(|arg| !arg.contains('/')).and_then(|name| {
        std::env::split_paths(&path).map(|dir| dir.join(name)).find(|path| path.is_file())
    });
    let arg_paths = args.iter().map(|arg| request.base.join(arg));
    args.iter().any(|arg| uses_input_file_vars(arg.as_bytes()))
        || files.cloned().chain(installed).chain(arg_paths).any(|path| {
            let mut text = Vec::new();
            // A file that is unreadable here cannot run here either.
            let read =
                File::open(path).map(|file| file.take(MAX_SCAN_BYTES).read_to_end(&mut text));
            read.is_ok() && uses_input_file_vars(&text)
        })
}

/// Returns whether a path is relative and stays inside its base directory.
fn is_contained(path: &Path) -> bool {
    let is_plain = |part: Component| matches!(part, Component::Normal(_) | Component::CurDir);
    path.components().all(is_plain) && path.file_name().is_some()
}
