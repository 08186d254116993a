//! `synod hadoop`: a Hadoop-compatible command line for scripts and programs that use Hadoop
//! Streaming. It also runs through a link to this binary named `hadoop`.

mod fs;
mod jar;

use crate::CliResult;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

/// The Hadoop version that is emulated.
const HADOOP_VERSION: &str = "3.4.1";
const USAGE: &str =
    "hadoop jar ANY.jar -input PATH -output PATH -mapper COMMAND -reducer COMMAND ...
hadoop fs -ls | -cat | -put | -get | -mkdir | -rm | -test | -du ...
hadoop version

docs/reference/mapreduce.md#hadoops-flags lists the flags. Paths are local, and hdfs:// maps to the directory in SYNOD_HDFS. Jobs also accept s3:// paths.";

/// Inserts the `hadoop` subcommand if the binary was invoked as `hadoop`, `hdfs` or `mapred`.
pub fn expand_alias(args: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut args: Vec<OsString> = args.collect();
    let name = args.first().and_then(|name| Path::new(name).file_name());
    if name.is_some_and(|name| ["hadoop", "hdfs", "mapred"].iter().any(|known| name == *known)) {
        args.insert(1, "hadoop".into());
    }
    args
}

/// Runs `synod hadoop`.
pub fn run(args: &[String]) -> CliResult {
    let (command, rest) = args.split_first().map_or(("help", &[][..]), |(c, rest)| (&**c, rest));
    match command {
        "version" | "-version" | "--version" => {
            println!(
                "Hadoop {HADOOP_VERSION} (streaming only, implemented by synod {})",
                env!("CARGO_PKG_VERSION")
            );
            Ok(())
        }
        "help" | "-h" | "-help" | "--help" => {
            println!("{USAGE}");
            Ok(())
        }
        "jar" => jar::run(rest),
        "streaming" => jar::run(&[&["streaming".to_owned()], rest].concat()),
        "fs" | "dfs" => fs::run(rest),
        other => Err(format!("hadoop {other} is not supported\n{USAGE}")),
    }
}

/// Maximum number of paths that a `{a,b}` pattern may expand to.
const PATHS_MAX: usize = 10_000;

/// Splits a list at commas outside braces.
fn split_commas(list: &str) -> Vec<&str> {
    let mut depth = 0;
    let parts = list.split(|sign| {
        depth += i32::from(sign == '{') - i32::from(sign == '}');
        sign == ',' && depth == 0
    });
    parts.collect()
}

/// Splits a comma-separated list of paths and expands braces such as `x{1,2}`.
fn expand_paths(list: &str) -> Result<Vec<String>, String> {
    let mut expanded = Vec::new();
    let mut pending: Vec<String> =
        split_commas(list).into_iter().rev().map(str::to_owned).collect();
    while let Some(path) = pending.pop() {
        let Some(begin) = path.find('{') else {
            expanded.push(path);
            continue;
        };
        let before = &path[..begin];
        let rest = &path[begin + 1..];
        let mut depth = 1;
        let end = rest.find(|sign| {
            depth += i32::from(sign == '{') - i32::from(sign == '}');
            depth == 0
        });
        let end = end.ok_or_else(|| format!("{list}: unmatched {{"))?;
        let substitute = |word: &str| format!("{before}{word}{}", &rest[end + 1..]);
        pending.extend(split_commas(&rest[..end]).into_iter().rev().map(substitute));
        if expanded.len() + pending.len() > PATHS_MAX {
            return Err(format!("{list} expands to more than {PATHS_MAX} paths"));
        }
    }
    Ok(expanded)
}

/// Returns the local directory that backs `hdfs://`.
fn hdfs_root() -> PathBuf {
    let home_dir = || PathBuf::from(std::env::var_os("HOME").unwrap_or_else(|| "/".into()));
    let configured = std::env::var_os("SYNOD_HDFS").map(PathBuf::from);
    configured.unwrap_or_else(|| home_dir().join(".local/share/synod/hdfs"))
}

/// Converts a Hadoop path or URI to a local path or `s3://` URI.
fn resolve_path(path: &str) -> Result<String, String> {
    let Some((scheme, rest)) = path.split_once(':').filter(|(scheme, rest)| {
        rest.starts_with('/') && scheme.chars().all(|c| c.is_ascii_alphanumeric())
    }) else {
        return Ok(path.to_owned());
    };
    let inner = if rest.starts_with("//") { fs::strip_authority(path) } else { rest };
    match scheme {
        "file" => Ok(inner.to_owned()),
        "hdfs" if inner.split('/').any(|part| part == "..") => {
            Err(format!("{path}: .. is not allowed"))
        }
        "hdfs" => {
            let path = hdfs_root().join(inner.trim_start_matches('/'));
            path.to_str().map(str::to_owned).ok_or_else(|| "SYNOD_HDFS is not UTF-8".into())
        }
        "s3" | "s3a" | "s3n" => Ok(format!("s3:{rest}")),
        _ => Err(format!("{path}: only local paths, file://, hdfs:// and s3:// are supported")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hadoop_paths_and_globs_are_translated() {
        let root = hdfs_root().display().to_string();
        let cases = [
            ("a/b*", "a/b*".to_owned()),
            ("file:///x/y", "/x/y".into()),
            ("file:/x", "/x".into()),
            ("hdfs:///user/me", format!("{root}/user/me")),
            ("hdfs://name:8020/user", format!("{root}/user")),
            ("a:b", "a:b".into()),
            ("s3a://bucket/x", "s3://bucket/x".into()),
        ];
        for (path, wanted) in cases {
            assert_eq!(resolve_path(path), Ok(wanted), "{path}");
        }
        assert_eq!(
            expand_paths("a{b{1,2},c}d,e"),
            Ok(["ab1d", "ab2d", "acd", "e"].map(String::from).into())
        );
        assert!(
            resolve_path("gs://bucket/x").is_err() && resolve_path("hdfs:///a/../../x").is_err()
        );
    }

    #[test]
    fn hadoop_and_hdfs_symlinks_select_the_subcommand() {
        let args = |words: &[&str]| expand_alias(words.iter().map(OsString::from));
        assert_eq!(args(&["/opt/hadoop", "version"]), ["/opt/hadoop", "hadoop", "version"]);
        assert_eq!(args(&["hdfs", "dfs"]), ["hdfs", "hadoop", "dfs"]);
        assert_eq!(args(&["synod", "status"]), ["synod", "status"]);
    }
}
