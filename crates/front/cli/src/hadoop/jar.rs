//! `hadoop jar hadoop-streaming.jar ...`: translates Hadoop Streaming's flags and settings into a
//! `synod mapreduce` job.

use super::{expand_paths, hdfs_root, resolve_path};
use crate::CliResult;
use crate::client::ConnectArgs;
use crate::mapreduce::{Backend, OutputStyle, exit_with, job_name, log_line, run_job};
use clap::{Args, FromArgMatches};
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use synod_mapreduce::{Job, split_command};
use synod_mapreduce_runner::{JobError, JobRequest};

/// Unsupported settings that would change a job's input or output, each with its accepted values:
/// Hadoop's defaults.
const FIXED_SETTINGS: [(&str, &[&str]); 39] = [
    ("stream.map.input", &["text"]),
    ("stream.map.output", &["text"]),
    ("stream.reduce.input", &["text"]),
    ("stream.reduce.output", &["text"]),
    ("stream.non.zero.exit.is.failure", &["true"]),
    ("stream.map.streamprocessor", &[]),
    ("stream.combine.streamprocessor", &[]),
    ("stream.reduce.streamprocessor", &[]),
    ("stream.addenvironment", &[""]),
    ("mapred.mapper.class", &["org.apache.hadoop.mapred.lib.IdentityMapper"]),
    ("mapred.combiner.class", &[]),
    ("mapred.reducer.class", &["org.apache.hadoop.mapred.lib.IdentityReducer"]),
    ("mapreduce.job.output.group.comparator.class", &[]),
    ("mapred.output.value.groupfn.class", &[]),
    ("stream.map.input.field.separator", &["\t"]),
    ("stream.reduce.input.field.separator", &["\t"]),
    ("stream.reduce.output.field.separator", &["\t"]),
    ("stream.num.reduce.output.key.fields", &["1"]),
    ("mapreduce.output.textoutputformat.separator", &["\t"]),
    ("mapred.textoutputformat.separator", &["\t"]),
    ("textoutputformat.separator", &["\t"]),
    // By default, CR and CRLF also end a line, both in Hadoop and here.
    ("textinputformat.record.delimiter", &[""]),
    ("mapreduce.input.linerecordreader.line.maxlength", &["2147483647"]),
    ("mapred.linerecordreader.maxlength", &["2147483647"]),
    ("mapreduce.input.pathFilter.class", &[]),
    ("mapred.input.pathFilter.class", &[]),
    ("mapreduce.output.basename", &["part"]),
    ("mapreduce.output.lazyoutputformat.outputformat", &[]),
    ("mapreduce.output.fileoutputformat.compress", &["false"]),
    ("mapred.output.compress", &["false"]),
    ("mapreduce.fileoutputcommitter.marksuccessfuljobs", &["true"]),
    ("mapreduce.map.skip.maxrecords", &["0"]),
    ("mapreduce.reduce.skip.maxgroups", &["0"]),
    ("mapred.skip.map.max.skip.records", &["0"]),
    ("mapred.skip.reduce.max.skip.groups", &["0"]),
    ("mapreduce.map.failures.maxpercent", &["0"]),
    ("mapreduce.reduce.failures.maxpercent", &["0"]),
    ("mapred.max.map.failures.percent", &["0"]),
    ("mapred.max.reduce.failures.percent", &["0"]),
];
/// The input format that passes keys and values to mappers.
const KEY_VALUE_FORMAT: &str = "KeyValueTextInputFormat";
/// The input format that gives each mapper a fixed number of lines.
const NLINE_FORMAT: &str = "NLineInputFormat";
/// The default input format, which passes only the lines.
const TEXT_FORMAT: &str = "TextInputFormat";
/// The setting that omits keys from the mapper's input.
const IGNORE_KEY: &str = "stream.map.input.ignoreKey";
/// Java classes that have built-in equivalents.
const BUILTIN_CLASSES: [&str; 9] = [
    "IdentityMapper",
    "IdentityReducer",
    TEXT_FORMAT,
    NLINE_FORMAT,
    "CombineTextInputFormat",
    KEY_VALUE_FORMAT,
    "TextOutputFormat",
    "HashPartitioner",
    "KeyFieldBasedPartitioner",
];

/// Names of the key separator setting for [`KEY_VALUE_FORMAT`].
const SEPARATOR_SETTINGS: [&str; 2] = [
    "mapreduce.input.keyvaluelinerecordreader.key.value.separator",
    "key.value.separator.in.input.line",
];

/// The parsed command line.
#[derive(Default)]
struct StreamingArgs {
    settings: BTreeMap<String, String>,
    /// Values by flag name, without the `-`. Some flags can repeat.
    flags: BTreeMap<String, Vec<String>>,
}

/// Runs `hadoop jar` with the arguments after `jar`.
pub fn run(args: &[String]) -> CliResult {
    let run = || {
        let parsed = parse_args(args).map_err(JobError::Settings)?;
        let mut wanted = parsed.job().map_err(JobError::Settings)?;
        let backend = parsed.setting(&["synod.on"]).unwrap_or("local");
        let backend: Backend = backend.parse().map_err(JobError::Settings)?;
        wanted.remote = backend != Backend::Local;
        let connect = ConnectArgs::augment_args(clap::Command::new("hadoop"));
        let connect = ConnectArgs::from_arg_matches(&connect.get_matches_from(["hadoop"]));
        let connect = connect.map_err(|e| JobError::Settings(e.to_string()))?;
        let code = run_job(&connect, &wanted, &backend, None, OutputStyle::Hadoop)?;
        if code == 0 {
            let output = parsed.last("output").unwrap_or_default();
            log_line("streaming.StreamJob", &format!("Output directory: {output}"));
        }
        Ok(code)
    };
    exit_with(run())
}

/// Parses Hadoop's generic options and the streaming options.
fn parse_args(args: &[String]) -> Result<StreamingArgs, String> {
    let mut parsed = StreamingArgs::default();
    let mut args = args.iter().peekable();
    args.next().ok_or(
        "hadoop jar: missing jar name; any name works, because Hadoop Streaming is built in",
    )?;
    while let Some(arg) = args.next() {
        let name = arg.strip_prefix('-').ok_or_else(|| {
            format!("{arg:?}: expected a flag; running programs from a jar is not supported")
        })?;
        let name = name.strip_prefix('-').unwrap_or(name);
        let mut value = || args.next().cloned().ok_or_else(|| format!("{arg} requires a value"));
        match name {
            "verbose" | "debug" => {}
            "lazyOutput" => {
                return Err(format!(
                    "{arg} is not supported: empty output partitions are always written as files"
                ));
            }
            "D" | "jobconf" => parsed.set(&value()?)?,
            _ if name.starts_with('D') => parsed.set(&name[1..])?,
            "files" | "file" | "cacheFile" | "input" | "output" | "mapper" | "reducer"
            | "combiner" | "cmdenv" | "numReduceTasks" | "partitioner" | "inputformat"
            | "outputformat" => {
                let value = value()?;
                let values = parsed.flags.entry(name.into()).or_default();
                values.push(value);
                // These flags take all values up to the next flag.
                while ["input", "file"].contains(&name)
                    && let Some(next_value) = args.next_if(|arg| !arg.starts_with('-'))
                {
                    values.push(next_value.clone());
                }
            }
            "io" => match &*value()? {
                "text" => {}
                other => return Err(format!("-io {other} is not supported: only text is")),
            },
            _ => {
                return Err(format!(
                    "{arg} is not supported; docs/reference/mapreduce.md#hadoops-flags lists the flags"
                ));
            }
        }
    }
    Ok(parsed)
}

impl StreamingArgs {
    fn set(&mut self, setting: &str) -> Result<(), String> {
        let (name, value) =
            setting.split_once('=').ok_or_else(|| format!("-D {setting}: expected NAME=VALUE"))?;
        let name = name.trim();
        let fixed = FIXED_SETTINGS.iter().find(|(known, _)| *known == name);
        // Like Hadoop, ignore case and padding, unless the value is a whitespace separator.
        let matches_default = |default: &&str| {
            value == *default
                || !default.trim().is_empty() && value.trim().eq_ignore_ascii_case(default)
        };
        if let Some((_, same)) = fixed.filter(|(_, same)| !same.iter().any(matches_default)) {
            return Err(match same.first() {
                Some(default) => {
                    format!(
                        "-D {name}={value:?} is not supported: the only supported value is {default:?}"
                    )
                }
                None => format!("-D {name} is not supported"),
            });
        }
        self.settings.insert(name.into(), value.into());
        Ok(())
    }

    fn flag_values(&self, flag: &str) -> &[String] {
        self.flags.get(flag).map_or(&[], |values| values)
    }

    fn last(&self, flag: &str) -> Option<&str> {
        self.flag_values(flag).last().map(String::as_str)
    }

    /// Returns the value of the first of `names` that is set.
    fn setting(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.settings.get(*name)).map(String::as_str)
    }

    fn number<T: std::str::FromStr>(&self, names: &[&str], default: T) -> Result<T, String> {
        let Some(text) = self.setting(names) else { return Ok(default) };
        text.trim().parse().map_err(|_| format!("-D {}: {text:?} is not a number", names[0]))
    }

    /// Returns a class's simple name, or an error if it has no built-in equivalent.
    fn class(&self, name: &str) -> Result<String, String> {
        let simple_name = name.rsplit('.').next().unwrap_or(name);
        if BUILTIN_CLASSES.contains(&simple_name) {
            Ok(simple_name.into())
        } else {
            Err(format!("{name}: Java classes are not supported"))
        }
    }

    /// Returns the flag's command line, or an empty one for a built-in pass-through class.
    fn program(&self, flag: &str) -> Result<Vec<String>, String> {
        let command = self.last(flag).unwrap_or_default();
        let is_class = command.starts_with("org.apache.") && !command.contains([' ', '/']);
        if command == "aggregate" || is_class {
            return self.class(command).map(|_| Vec::new());
        }
        Ok(split_command(command))
    }

    fn separator(&self, names: &[&str]) -> Result<u8, String> {
        match self.setting(names).map(str::as_bytes) {
            None => Ok(b'\t'),
            Some([byte]) => Ok(*byte),
            Some(_) => Err(format!("-D {}: expected a single character", names[0])),
        }
    }

    fn apply_key_settings(&self, job: &mut Job) -> Result<(), String> {
        job.keys.separator = self.separator(&["stream.map.output.field.separator"])?;
        job.keys.key_field_separator = self.separator(&[
            "mapreduce.map.output.key.field.separator",
            "map.output.key.field.separator",
        ])?;
        job.keys.fields = self.number(&["stream.num.map.output.key.fields"], 1)?;
        let comparator =
            ["mapreduce.job.output.key.comparator.class", "mapred.output.key.comparator.class"];
        if let Some(class) = self.setting(&comparator) {
            let options =
                ["mapreduce.partition.keycomparator.options", "mapred.text.key.comparator.options"];
            match class.rsplit('.').next() {
                Some("KeyFieldBasedComparator") => {
                    job.keys.sort_by(self.setting(&options).unwrap_or_default())?;
                }
                // Byte order, which is the default.
                Some("Text$Comparator") => {}
                _ => return Err(format!("{class}: Java classes are not supported")),
            }
        }
        let deprecated_key = "mapred.partitioner.class";
        let class = self
            .last("partitioner")
            .or(self.setting(&["mapreduce.job.partitioner.class", deprecated_key]));
        if class.map(|class| self.class(class)).transpose()?.as_deref()
            == Some("KeyFieldBasedPartitioner")
        {
            let options = [
                "mapreduce.partition.keypartitioner.options",
                "mapred.text.key.partitioner.options",
            ];
            let leading_fields =
                self.setting(&["num.key.fields.for.partition"]).map(|n| format!("-k1,{n}"));
            let options = leading_fields.or(self.setting(&options).map(str::to_owned));
            job.keys.partition_by(&options.unwrap_or_default())?;
            job.keys.hash_as_text = true;
        }
        Ok(())
    }

    /// Returns the boolean value of the first of `names` that is set.
    fn bool_setting(&self, names: &[&str]) -> Option<bool> {
        self.setting(names).map(|value| value.trim().eq_ignore_ascii_case("true"))
    }

    /// Configures the mapper's input. Except in `KEY_VALUE_FORMAT`, a line's key is its byte offset.
    fn apply_input_format(&self, job: &mut Job) -> Result<(), String> {
        self.last("outputformat").map(|class| self.class(class)).transpose()?;
        let format = self.class(self.last("inputformat").unwrap_or(TEXT_FORMAT))?;
        let with_keys = !self.bool_setting(&[IGNORE_KEY]).unwrap_or(format == TEXT_FORMAT);
        if format == NLINE_FORMAT {
            let lines_per_map = [
                "mapreduce.input.lineinputformat.linespermap",
                "mapred.line.input.format.linespermap",
            ];
            job.lines_per_map = self.number::<NonZeroU32>(&lines_per_map, NonZeroU32::MIN)?.get();
        }
        if format == KEY_VALUE_FORMAT {
            if !with_keys && !job.mapper.is_empty() {
                return Err(format!(
                    "-D {IGNORE_KEY}=true is not supported for {KEY_VALUE_FORMAT}"
                ));
            }
            job.input_separator = Some(self.separator(&SEPARATOR_SETTINGS)?);
        } else if !job.mapper.is_empty() {
            job.offsets = with_keys;
        } else if job.reducer.is_empty() {
            return Err(
                "-mapper must be a program: Hadoop's default mapper, which prefixes each line \
                 with its file offset, is not supported; use -mapper cat to pass lines through \
                 unchanged"
                    .into(),
            );
        }
        Ok(())
    }

    /// Returns the larger of the maximum and minimum split sizes, or 0 if neither is set.
    fn split_bytes(&self) -> Result<u64, String> {
        let max_split_keys =
            ["mapreduce.input.fileinputformat.split.maxsize", "mapred.max.split.size"];
        let min_split = ["mapreduce.input.fileinputformat.split.minsize", "mapred.min.split.size"];
        // Hadoop's default minimum is 0 or 1, so treat both as unset.
        let min_split = self.number(&min_split, 0)?;
        Ok(self.number(&max_split_keys, 0)?.max(if min_split > 1 { min_split } else { 0 }))
    }

    fn job(&self) -> Result<JobRequest, String> {
        let default = Job::default();
        let name = self.setting(&["mapreduce.job.name", "mapred.job.name"]).unwrap_or("streamjob");
        let timeout_ms = self.number(
            &["mapreduce.task.timeout", "mapred.task.timeout"],
            default.idle_timeout_s * 1_000,
        )?;
        let memory_mib = self.number(&["mapreduce.map.memory.mb"], default.memory >> 20)?;
        let mut job = Job {
            name: job_name(name),
            mapper: self.program("mapper")?,
            combiner: self.program("combiner")?,
            reduces: self.number(&["mapreduce.job.reduces", "mapred.reduce.tasks"], 1)?,
            attempts: self.number(&["mapreduce.map.maxattempts", "mapred.map.max.attempts"], 2)?,
            idle_timeout_s: timeout_ms.div_ceil(1_000),
            memory: memory_mib.max(128) << 20,
            split: self.split_bytes()?,
            per_file: self.setting(&["synod.per.file"]) == Some("true"),
            ..default
        };
        if let Some(count) = self.last("numReduceTasks") {
            job.reduces = count
                .parse()
                .map_err(|_| format!("{count:?} is not a valid number of reducers"))?;
        }
        match self.last("reducer") {
            Some("NONE") => (job.reduces, job.combiner) = (0, Vec::new()),
            _ if job.reduces == 0 => job.combiner.clear(),
            _ => job.reducer = self.program("reducer")?,
        }
        self.apply_key_settings(&mut job)?;
        // Export every setting as an environment variable.
        let sanitize = |c: char| if c.is_ascii_alphanumeric() { c } else { '_' };
        let settings = self.settings.iter();
        job.env =
            settings.map(|(n, value)| (n.chars().map(sanitize).collect(), value.clone())).collect();
        // A task that calls `hadoop fs` has a different home directory than the submitter.
        job.env.extend(hdfs_root().to_str().map(|root| ("SYNOD_HDFS".into(), root.into())));
        for variable in self.flag_values("cmdenv") {
            let (name, value) = variable.split_once('=').unwrap_or((variable, ""));
            job.env.insert(name.into(), value.into());
        }
        let lists = self.flag_values("files").iter().flat_map(|list| list.split(','));
        let files = lists.chain(self.flag_values("file").iter().map(|file| &**file));
        let files = files.chain(self.flag_values("cacheFile").iter().map(|file| &**file));
        let mut input = Vec::new();
        for list in self.flag_values("input") {
            for path in expand_paths(list)? {
                input.push(resolve_path(&path)?);
            }
        }
        let output = self.last("output");
        if input.is_empty() {
            return Err("-input is missing".into());
        }
        self.apply_input_format(&mut job)?;
        let recursive =
            ["mapreduce.input.fileinputformat.input.dir.recursive", "mapred.input.dir.recursive"];
        Ok(JobRequest {
            job,
            input,
            recursive: self.bool_setting(&recursive) == Some(true),
            output: resolve_path(output.ok_or("-output is missing")?)?,
            files: files.map(resolve_path).collect::<Result<_, _>>()?,
            base: std::env::current_dir()
                .map_err(|e| format!("cannot get the current directory: {e}"))?,
            remote: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_job(line: &str) -> Result<JobRequest, String> {
        parse_args(&split_command(line)).and_then(|parsed| parsed.job())
    }

    #[test]
    fn parses_hadoop_streaming_flags() {
        let request = parse_job(
            "s.jar -D mapred.reduce.tasks=3 -Dstream.num.map.output.key.fields=2 -files a.py,b#c \
             -input /x -input 'y,z' -output /o -mapper 'python3 a.py' -reducer NONE -cmdenv A=b=c",
        );
        let request = request.unwrap();
        assert_eq!((request.job.reduces, request.job.keys.fields), (0, 2));
        assert_eq!(
            (&*request.input, &*request.files),
            (&["/x", "y", "z"].map(String::from)[..], &["a.py", "b#c"].map(String::from)[..])
        );
        assert_eq!(request.job.mapper, ["python3", "a.py"]);
        assert_eq!(
            (&*request.job.env["A"], &*request.job.env["mapred_reduce_tasks"]),
            ("b=c", "3")
        );
        let invalid_cases = [
            (
                "s.jar -input x -output y -mapper org.apache.hadoop.mapred.lib.RegexMapper",
                "Java classes",
            ),
            ("s.jar -input x -output y -reducer aggregate", "Java classes"),
            ("s.jar -input x -output y -archives z", "-archives is not supported"),
            ("s.jar -output y", "-input is missing"),
            ("s.jar wordcount in out", "expected a flag"),
            ("s.jar -input x{1 -output y", "unmatched {"),
            ("s.jar -input x -output y -io typedbytes", "-io typedbytes"),
            ("s.jar -D stream.map.output=typedbytes", "not supported"),
            ("s.jar -D mapreduce.output.textoutputformat.separator=,", "not supported"),
            (
                "s.jar -D stream.num.reduce.output.key.fields=2",
                "stream.num.reduce.output.key.fields",
            ),
            ("s.jar -D ' textinputformat.record.delimiter=;'", "not supported"),
            ("s.jar -lazyOutput -input x", "-lazyOutput is not supported"),
        ];
        // Explicitly set defaults are accepted.
        let explicit_defaults = "s.jar -D mapred.output.compress=False -D 'textoutputformat.separator=\t' \
                     -D stream.num.reduce.output.key.fields=1 -input x -output y -mapper cat";
        parse_job(explicit_defaults).unwrap();
        let several = "s.jar -input a b{1,2} c,d -output o -mapper cat -inputformat \
                       org.apache.hadoop.mapred.KeyValueTextInputFormat -D key.value.separator.in.input.line=,";
        let request = parse_job(several).unwrap();
        assert_eq!(
            (request.input.join(" "), request.job.input_separator),
            ("a b1 b2 c d".into(), Some(b','))
        );
        for (line, request) in invalid_cases {
            let reason = parse_job(line).expect_err(request);
            assert!(reason.contains(request), "{line}: {reason}");
        }
    }
}
