//! Names the functions of a stack.

use synod_events::sample::FRAME_SEPARATOR;

/// Maximum characters of a name or a path.
const TEXT_CHARS_MAX: usize = 200;
/// Maximum frames and bytes of a folded stack. The innermost frames are kept.
const FRAMES_MAX: usize = 64;
const STACK_BYTES_MAX: usize = 3_000;
const OMITTED: &str = "(more)";

const JAVA_STANDARD: [&str; 7] =
    ["java.", "javax.", "jdk.", "sun.", "com.sun.", "kotlin.", "scala."];
/// A class does not say which archive it is from, so the common frameworks and drivers are listed.
const JAVA_LIBRARIES: [&str; 30] = [
    "akka.",
    "ch.qos.",
    "clojure.",
    "com.fasterxml.",
    "com.google.",
    "com.mongodb.",
    "com.mysql.",
    "com.rabbitmq.",
    "com.zaxxer.",
    "io.grpc.",
    "io.lettuce.",
    "io.micrometer.",
    "io.netty.",
    "io.opentelemetry.",
    "io.quarkus.",
    "io.undertow.",
    "io.vertx.",
    "jakarta.",
    "kotlinx.",
    "okhttp3.",
    "okio.",
    "org.apache.",
    "org.eclipse.",
    "org.hibernate.",
    "org.jboss.",
    "org.mariadb.",
    "org.postgresql.",
    "org.springframework.",
    "reactor.",
    "redis.clients.",
];

/// Whose code a frame runs. A later one says more about the program.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Origin {
    Standard,
    Library,
    Own,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    name: String,
    /// Empty if the name says where the function is.
    file: String,
    line: u32,
    origin: Origin,
}

/// Bounds a program's text, and keeps it on one line.
pub(crate) fn bounded(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Returns a path's file name with its directory.
fn last_two(path: &str) -> &str {
    path.rmatch_indices('/').nth(1).map_or(path, |(at, _)| &path[at + 1..])
}

impl Frame {
    fn new(name: &str, file: &str, line: u32, origin: Origin) -> Frame {
        let clean = |text: &str| bounded(text).replace(FRAME_SEPARATOR, ",");
        Frame { name: clean(name), file: clean(file), line, origin }
    }

    pub fn python(name: &str, path: &str, line: u32) -> Frame {
        let package = path.rsplit_once("-packages/").map(|(_, file)| file);
        let standard = ["/lib/python", "/lib64/python"]
            .iter()
            .find_map(|dir| Some(path.rsplit_once(dir)?.1.split_once('/')?.1));

        let (file, origin) = match (package, standard) {
            (Some(file), _) => (file, Origin::Library),
            (None, Some(file)) => (file, Origin::Standard),
            _ if path.starts_with("<frozen ") => (path, Origin::Standard),
            // The script that an installer has made to start a library.
            _ if last_two(path).starts_with("bin/") && !path.ends_with(".py") => {
                (last_two(path), Origin::Library)
            }
            _ => (last_two(path), Origin::Own),
        };
        Frame::new(name, file, line, origin)
    }

    /// Takes `PACKAGE.CLASS.METHOD`.
    pub fn java(qualified: &str) -> Frame {
        let is_in = |packages: &[&str]| packages.iter().any(|start| qualified.starts_with(start));
        let origin = match (is_in(&JAVA_STANDARD), is_in(&JAVA_LIBRARIES)) {
            (true, _) => Origin::Standard,
            (_, true) => Origin::Library,
            _ => Origin::Own,
        };

        let (class, method) = qualified.rsplit_once('.').unwrap_or(("", qualified));
        let class = class.rsplit('.').next().unwrap_or(class);
        // The rest of a generated class's name differs from one process to the next.
        let class = class.split_once("$$").map_or(class, |(declared, _)| declared);
        Frame::new(&format!("{class}.{method}"), "", 0, origin)
    }

    /// A function without a path is built in.
    pub fn php(name: &str, path: &str, line: u32) -> Frame {
        match path.rsplit_once("/vendor/") {
            _ if path.is_empty() => Frame::new(name, "", 0, Origin::Standard),
            Some((_, file)) => Frame::new(name, file, line, Origin::Library),
            None => Frame::new(name, last_two(path), line, Origin::Own),
        }
    }

    pub(crate) fn is_own(&self) -> bool {
        self.origin == Origin::Own
    }

    /// Returns `NAME (FILE:LINE)`, as far as those are known.
    pub(crate) fn with_line(&self) -> String {
        match self.line {
            0 => self.without_line(),
            line => format!("{} ({}:{line})", self.name, self.file),
        }
    }

    fn without_line(&self) -> String {
        match self.file.as_str() {
            "" => self.name.clone(),
            file => format!("{} ({file})", self.name),
        }
    }
}

/// Returns the frame that says most about the program. `frames` begin with the innermost.
pub(crate) fn principal(frames: &[Frame]) -> Option<&Frame> {
    frames.iter().rev().max_by_key(|frame| frame.origin)
}

/// Joins frames, root first. It leaves lines out, so that stacks stay comparable across releases.
pub(crate) fn fold(frames: &[Frame]) -> String {
    let mut names = Vec::new();
    let mut bytes = 0;
    for frame in frames {
        let name = frame.without_line();
        bytes += name.len() + FRAME_SEPARATOR.len();
        if names.len() == FRAMES_MAX || bytes > STACK_BYTES_MAX {
            names.push(OMITTED.to_owned());
            break;
        }
        names.push(name);
    }

    names.reverse();
    names.join(FRAME_SEPARATOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_code_comes_before_libraries_and_those_before_the_standard_library() {
        let frames = [
            Frame::python("readinto", "/usr/lib/python3.11/socket.py", 7),
            Frame::python("get", "/usr/lib/python3.11/site-packages/requests/api.py", 8),
            Frame::python("цена", "/srv/shop/a;b.py", 9),
            Frame::python("main", "/srv/shop/app.py", 2),
        ];
        let named = |count: usize| principal(&frames[..count]).unwrap().with_line();

        assert_eq!(named(4), "цена (shop/a,b.py:9)");
        assert_eq!(named(2), "get (requests/api.py:8)");
        assert_eq!(named(1), "readinto (socket.py:7)");
        assert_eq!(fold(&frames[..2]), "get (requests/api.py);readinto (socket.py)");
    }

    #[test]
    fn a_deep_stack_keeps_its_innermost_frames() {
        let mut frames = vec![Frame::java("shop.Cart$$Lambda$14/0x0008.run")];
        frames.resize(1_000, Frame::java("shop.Tree.walk"));

        let folded = fold(&frames);
        assert!(folded.starts_with("(more);Tree.walk;") && folded.ends_with(";Cart.run"));
        assert_eq!(folded.split(';').count(), FRAMES_MAX + 1);
    }
}
