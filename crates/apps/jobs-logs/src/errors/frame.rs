//! Recognises the frames of a stack trace, and finds their source locations.

/// Parts of the paths and names of runtimes and libraries. A reader cannot fix their frames.
const LIBRARIES: [&str; 19] = [
    "site-packages/",
    "dist-packages/",
    "/lib/python",
    "<frozen ",
    "node_modules/",
    "node:",
    "/gems/",
    "/lib/ruby/",
    "/vendor/",
    "/go/src/",
    "/pkg/mod/",
    "/rustc/",
    "/.cargo/",
    "at java.",
    "at javax.",
    "at jakarta.",
    "at jdk.",
    "at sun.",
    "at org.",
];
const EXTENSIONS: [&str; 11] =
    ["go", "java", "js", "kt", "mjs", "cjs", "php", "rb", "rs", "scala", "ts"];
const LOCATION_BYTES_MAX: usize = 120;

/// Returns whether a word is a path with an extension and a line number. A URL's port is no such number.
fn is_source(word: &str) -> bool {
    let Some((path, rest)) = word.split_once(':') else { return false };
    let Some((_, extension)) = path.rsplit_once('.') else { return false };

    // Go prints a function's name before each of its frames, and not a message.
    let is_extension = (1..=5).contains(&extension.len())
        && extension.bytes().all(|byte| byte.is_ascii_lowercase())
        && extension != "go";
    is_extension && path.contains('/') && rest.starts_with(|c: char| c.is_ascii_digit())
}

/// Returns whether a line is a frame in a language that prints the message first.
pub(super) fn is_frame(line: &str) -> bool {
    // Ruby's frames are often logged without indentation. With a message, one begins an error itself.
    let is_ruby = line.ends_with('\'') && line.contains(".rb:") && line.contains(":in ");
    if is_ruby && !line.contains("': ") {
        return true;
    }
    if !line.starts_with("  ") && !line.starts_with('\t') {
        return false;
    }

    let text = line.trim_start();
    let is_call = text.strip_prefix("at ").is_some_and(|call| {
        call.split_once('(').is_some_and(|(name, _)| !name.trim_end().contains(' '))
    });
    is_call || text.split([' ', '(']).any(is_source)
}

/// Returns `DIRECTORY/FILE:LINE` if the line names a place in the application's own code.
pub(super) fn location(line: &str) -> Option<String> {
    if LIBRARIES.iter().any(|library| line.contains(library)) {
        return None;
    }
    let (path, rest) = match line.trim_start_matches([' ', '|']).strip_prefix("File \"") {
        Some(python) => python.split_once("\", line ")?,
        None => line.match_indices([':', '(']).find_map(|(end, _)| {
            // Bounded, so that a long line with many colons costs linear time.
            let near = &line[line.ceil_char_boundary(end.saturating_sub(LOCATION_BYTES_MAX))..end];
            let path = near.rsplit([' ', '\t', '(']).next()?;
            let rest = &line[end + 1..];
            let is_source = EXTENSIONS.contains(&path.rsplit_once('.')?.1);
            (is_source && rest.starts_with(|c: char| c.is_ascii_digit())).then_some((path, rest))
        })?,
    };
    let number = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    let start = path.rmatch_indices('/').nth(1).map_or(0, |(slash, _)| slash + 1);
    Some(format!("{}:{number}", &path[start..])).filter(|text| text.len() <= LOCATION_BYTES_MAX)
}
