//! Finds the images and the files that a Dockerfile reads.
//!
//! **Invariant**: an instruction whose sources are uncertain reads the whole context.

use crate::Variables;
use crate::interpolate::Scope;
use std::collections::BTreeSet;

/// The source that stands for the whole context.
const EVERYTHING: &str = ".";

/// The inputs that a Dockerfile names, in any of its stages.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Dockerfile {
    /// The images and named contexts that it starts from, copies from or mounts.
    pub images: BTreeSet<String>,
    /// The patterns of the context's paths that it reads.
    pub sources: BTreeSet<String>,
    /// Whether it adds a URL without a checksum, which each build checks for changes.
    pub adds_url: bool,
    /// Whether it has `ONBUILD` instructions, which read the context of a later build.
    pub has_triggers: bool,
}

/// Joins continued lines, and drops comments.
fn instructions(text: &str) -> String {
    let text = crate::dotenv::normalize(text);
    let mut directives = text.lines().take_while(|line| line.starts_with('#'));
    let has_backtick =
        directives.any(|line| line.replace(' ', "").eq_ignore_ascii_case("#escape=`"));
    let escape = if has_backtick { '`' } else { '\\' };

    let mut joined = String::new();
    for line in text.lines().map(str::trim_end) {
        if line.is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        match line.strip_suffix(escape) {
            Some(start) => joined.push_str(start),
            None => joined.extend([line, "\n"]),
        }
    }
    joined
}

/// Returns an instruction's name, its flags and its operands.
fn split(line: &str) -> (String, Vec<&str>, Vec<&str>) {
    let mut words = line.split_whitespace();
    let name = words.next().unwrap_or_default().to_ascii_uppercase();
    let mut flags = Vec::from_iter(words);
    let count = flags.iter().take_while(|word| word.starts_with("--")).count();
    let operands = flags.split_off(count);
    (name, flags, operands)
}

/// Returns whether another program than Docker's interprets the file.
fn has_foreign_syntax(text: &str) -> bool {
    text.lines().any(|line| {
        let line = line.replace([' ', '\t'], "").to_ascii_lowercase();
        line.contains("#syntax=") && !line.contains("docker/dockerfile")
    })
}

/// Returns whether an image is in Docker's library, which has `ONBUILD` only in tags of that name.
fn is_official(image: &str) -> bool {
    !image.trim_start_matches("docker.io/").trim_start_matches("library/").contains('/')
}

impl Dockerfile {
    /// Reads a Dockerfile for a build with these arguments.
    pub fn parse(text: &str, args: &Variables) -> Dockerfile {
        let is_foreign = has_foreign_syntax(text);
        let text = instructions(text);
        let mut dockerfile = Dockerfile { images: images(&text, args), ..Dockerfile::default() };
        text.lines().for_each(|line| dockerfile.read_sources(line));

        // These are the signs of a base image whose `ONBUILD` instructions do the copying.
        let is_bare = text.lines().all(|line| split(line).0 == "FROM");
        let may_copy = |name: &String| {
            is_bare
                || name.contains("onbuild")
                || dockerfile.sources.is_empty() && !is_official(name)
        };
        if is_foreign || dockerfile.images.iter().any(may_copy) {
            dockerfile.add_source(EVERYTHING);
        }
        dockerfile
    }

    fn read_sources(&mut self, line: &str) {
        let (name, flags, operands) = split(line);
        let has_flag = |start: &str| flags.iter().any(|flag| flag.starts_with(start));

        match name.as_str() {
            "COPY" | "ADD" if !has_flag("--from=") => {
                let listed = serde_json::from_str::<Vec<String>>(&operands.join(" "));
                let mut paths = listed
                    .unwrap_or_else(|_| operands.iter().map(|word| (*word).to_owned()).collect());
                paths.pop();

                for path in paths {
                    if crate::canonical::is_remote(&path) {
                        self.adds_url |= !has_flag("--checksum=");
                    } else if !path.starts_with("<<") {
                        // The variable may hold a URL.
                        let is_variable = path.trim_start_matches('"').starts_with('$');
                        self.adds_url |= name == "ADD" && is_variable && !has_flag("--checksum=");
                        self.add_source(&path);
                    }
                }
            }
            "RUN" => {
                for mount in flags.iter().filter_map(|flag| flag.strip_prefix("--mount=")) {
                    let option =
                        |key: &str| mount.split(',').find_map(|pair| pair.strip_prefix(key));
                    let is_bind =
                        !matches!(option("type="), Some("cache" | "tmpfs" | "secret" | "ssh"));
                    if is_bind && option("from=").is_none() {
                        self.add_source(option("source=").or(option("src=")).unwrap_or(EVERYTHING));
                    }
                }
            }
            // A later stage of this file may run them too.
            "ONBUILD" => {
                self.has_triggers = true;
                self.add_source(EVERYTHING);
            }
            _ => {}
        }
    }

    fn add_source(&mut self, path: &str) {
        // A base image may set a variable.
        let is_certain = !path.contains(['$', '"', '\'', '\\', '`', '[', ' ']);
        self.sources.insert(if is_certain { path } else { EVERYTHING }.to_owned());
    }
}

fn images(instructions: &str, args: &Variables) -> BTreeSet<String> {
    let mut defaults = Variables::new();
    let mut stages = BTreeSet::from(["scratch".to_owned()]);
    let mut images = BTreeSet::new();

    for line in instructions.lines() {
        // The shell's syntax in a `RUN` need not be Compose's.
        let mut scope = Scope { sets: &[args, &defaults], unset: &mut BTreeSet::new() };
        let line = scope.interpolate(line).unwrap_or_else(|_| line.into()).replace(['"', '\''], "");
        let (instruction, flags, operands) = split(&line);

        let mut used: Vec<&str> = Vec::new();
        match instruction.as_str() {
            "ARG" => {
                let pairs = operands.iter().filter_map(|operand| operand.split_once('='));
                defaults.extend(pairs.map(|(name, value)| (name.into(), value.into())));
            }
            "FROM" => used.extend(operands.first().copied()),
            "COPY" | "RUN" => {
                let options = flags.iter().flat_map(|flag| flag.split(','));
                used.extend(options.filter_map(|option| Some(option.split_once("from=")?.1)));
            }
            _ => {}
        }

        used.retain(|name| {
            !stages.contains(&name.to_ascii_lowercase()) && name.parse::<u32>().is_err()
        });
        images.extend(used.into_iter().map(str::to_owned));
        if let ("FROM", [_, _, stage]) = (instruction.as_str(), &operands[..]) {
            stages.insert(stage.to_ascii_lowercase());
        }
    }
    images
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_sources_in_the_context() {
        for (lines, expected) in [
            ("RUN apt-get update", ""),
            ("copy --chown=1 a b* /app/", "a b*"),
            ("COPY a \\ \n# why\n\n b /app/", "a b"),
            ("# a comment \\\nADD [\"a\", \"/a\"]", "a"),
            ("COPY --from=other /a /a", ""),
            ("COPY $DIRECTORY /a", "."),
            ("RUN --mount=type=cache,target=/a --mount=source=b,target=/b make", "b"),
            ("RUN --mount=type=bind,target=/a make", "."),
            ("", "."),
            ("FROM team/builder\nRUN make", "."),
            ("FROM docker.io/library/postgres:17\nRUN make", ""),
            ("# syntax=team/frontend\nINCLUDE other", "."),
        ] {
            let dockerfile = Dockerfile::parse(&format!("FROM base\n{lines}"), &Variables::new());
            assert_eq!(Vec::from_iter(dockerfile.sources).join(" "), expected, "{lines}");
        }
    }
}
