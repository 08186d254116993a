//! Finds the source location in a line of a stack trace.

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
            let (path, rest) = (near.rsplit([' ', '\t', '(']).next()?, &line[end + 1..]);
            let is_source = EXTENSIONS.contains(&path.rsplit_once('.')?.1);
            (is_source && rest.starts_with(|c: char| c.is_ascii_digit())).then_some((path, rest))
        })?,
    };
    let number = rest.split(|c: char| !c.is_ascii_digit()).next()?;
    let start = path.rmatch_indices('/').nth(1).map_or(0, |(slash, _)| slash + 1);
    Some(format!("{}:{number}", &path[start..])).filter(|text| text.len() <= LOCATION_BYTES_MAX)
}
