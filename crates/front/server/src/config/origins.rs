//! Annotates an error with the source of each setting that it mentions.

use crate::settings::PartialSettings;
use std::path::Path;

/// The places that settings come from.
struct Sources<'a> {
    arguments: Vec<String>,
    variable: &'a dyn Fn(&str) -> Option<String>,
    /// The configuration file and its text.
    file: Option<(&'a Path, String)>,
}

/// Appends the environment variable or config file line of each setting that `error` mentions, by
/// name or by file path.
pub(crate) fn annotate(error: String, file: Option<&Path>) -> String {
    let arguments = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let read =
        |path| synod_formats::decode_text(&synod_cli_base::input::read_document(path).ok()?).ok();
    let file = file.and_then(|path| Some((path, read(path)?)));
    Sources { arguments, variable: &|name| std::env::var(name).ok(), file }.annotate(error)
}

impl Sources<'_> {
    fn annotate(&self, mut error: String) -> String {
        let is_word_char = |c: char| c.is_alphanumeric() || "-_./".contains(c);
        let words: Vec<String> = error.split(|c| !is_word_char(c)).map(str::to_owned).collect();
        for variable in PartialSettings::VARIABLES {
            let name = variable.trim_start_matches("SYNOD_").to_ascii_lowercase().replace('_', "-");
            let Some((origin, value)) = self.origin(&name, variable) else { continue };
            // A one-word name could be an ordinary word of the message, so it counts only as the
            // first word.
            let candidates = if name.contains('-') { &words[..] } else { &words[..1] };
            let is_file = name.ends_with("-file") || name.ends_with("-config");
            if candidates.contains(&name) || is_file && words.contains(&value) {
                error = format!("{error}\n  {name} is set {origin}");
            }
        }
        error
    }

    /// Returns where a setting's value comes from, and the value, unless it is a flag or a default.
    fn origin(&self, name: &str, variable: &str) -> Option<(String, String)> {
        let flag = format!("--{name}");
        let is_flag = |arg: &String| arg.split('=').next() == Some(flag.as_str());
        if self.arguments.iter().any(is_flag) {
            return None;
        }
        if let Some(value) = (self.variable)(variable) {
            return Some((format!("by the variable {variable}"), value));
        }
        let (path, text) = self.file.as_ref()?;
        (1..).zip(text.lines()).find_map(|(number, line)| {
            let (_, value) = line.split_once('=').filter(|(key, _)| key.trim() == name)?;
            let value = value.split(['"', '\'']).nth(1).unwrap_or_default().to_owned();
            Some((format!("in {}, line {number}", path.display()), value))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_effective_source() {
        let text =
            "name = \"n\"\nelection-ms = 1\nheartbeat-ms = 1\nkey-file = \"/a/n.key\" # mine\n";
        let sources = Sources {
            arguments: vec!["--log-level=x".into()],
            variable: &|name| {
                ["SYNOD_HEARTBEAT_MS", "SYNOD_LOG_LEVEL"].contains(&name).then(String::new)
            },
            file: Some((Path::new("n.toml"), text.into())),
        };
        let added = |error: &str| sources.annotate(error.into())[error.len()..].to_owned();
        assert_eq!(
            added("election-ms (1) must exceed heartbeat-ms"),
            "\n  heartbeat-ms is set by the variable SYNOD_HEARTBEAT_MS\n  election-ms is set in n.toml, line 2"
        );
        assert_eq!(added("cannot read /a/n.key: gone"), "\n  key-file is set in n.toml, line 4");
        assert_eq!(added("log-level: the name is unknown"), "");
    }
}
