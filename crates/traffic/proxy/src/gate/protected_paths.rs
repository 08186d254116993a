//! Decides which requests need a password, on a route that asks for one only at some paths.
//!
//! **Invariant**: servers disagree on what a path means, so a request needs the password if any usual
//! reading of its path is a protected one. An error in that direction only causes a prompt.

use percent_encoding::percent_decode;

/// Maximum layers of percent-encoding that are removed. A path with more is protected.
const LAYERS_MAX: usize = 4;

/// The protected paths, each as its segments in lower case.
pub(super) struct ProtectedPaths(Vec<Vec<String>>);

/// Removes all layers of percent-encoding, since a server and its program may each remove one.
fn decode(path: &str) -> Option<Vec<u8>> {
    let mut bytes = path.as_bytes().to_vec();
    for _ in 0..=LAYERS_MAX {
        let decoded = Vec::from_iter(percent_decode(&bytes));
        if decoded == bytes {
            return Some(bytes);
        }
        bytes = decoded;
    }
    None
}

/// Returns whether a decoded path encodes a character in a way that only some servers accept: as
/// `%u0061`, or in more bytes of UTF-8 than it needs.
fn has_odd_encoding(bytes: &[u8]) -> bool {
    let is_overlong =
        |pair: &[u8]| matches!(pair, [0xc0 | 0xc1, _] | [0xe0, 0x80..0xa0] | [0xf0, 0x80..0x90]);
    let is_utf16 = |part: &[u8]| {
        part[..2].eq_ignore_ascii_case(b"%u") && part[2..].iter().all(u8::is_ascii_hexdigit)
    };

    bytes.windows(2).any(is_overlong) || bytes.windows(6).any(is_utf16)
}

/// Returns the lower case of a path, in which letters such as `ſ`, `İ` and `ａ` have become ASCII.
fn fold_case(bytes: &[u8]) -> String {
    const DOT_ABOVE: char = '\u{307}';
    const FULLWIDTH_OFFSET: u32 = '！' as u32 - '!' as u32;

    let text = String::from_utf8_lossy(bytes);
    if text.is_ascii() {
        return text.to_ascii_lowercase();
    }

    let narrow = |c: char| match c {
        '！'..='～' => char::from_u32(c as u32 - FULLWIDTH_OFFSET).unwrap_or(c),
        _ => c,
    };
    let text = String::from_iter(text.chars().map(narrow));
    text.to_uppercase().to_lowercase().replace(DOT_ABOVE, "")
}

/// Returns whether a server may drop this segment or others around it: it leads upwards, has a
/// parameter, or names a script that gets the rest as its path, as in `/index.php/admin`.
fn may_drop_segments(segment: &str) -> bool {
    segment.starts_with("..") || segment.contains(';') || segment.ends_with(".php")
}

/// Returns whether a segment is `name`, perhaps with an ending that servers drop, such as `.json` or `;a`.
fn is_named(segment: &str, name: &str) -> bool {
    let continues_word = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    segment.strip_prefix(name).is_some_and(|rest| !rest.starts_with(continues_word))
}

impl ProtectedPaths {
    pub fn new(paths: &[String]) -> ProtectedPaths {
        let segments = |path: &String| {
            let segments = path.split('/').filter(|segment| !segment.is_empty());
            segments.map(str::to_ascii_lowercase).collect()
        };
        ProtectedPaths(paths.iter().map(segments).collect())
    }

    pub fn contains(&self, raw: &str) -> bool {
        // HTTP/2 lets any text through as a path, and a server would read a whole URL as such.
        if !raw.starts_with('/') {
            return raw != "*";
        }
        let Some(decoded) = decode(raw) else { return true };

        // Programs end a path at a control character, or leave it out.
        if has_odd_encoding(&decoded) || decoded.iter().any(u8::is_ascii_control) {
            return true;
        }

        let path = fold_case(&decoded).replace('\\', "/");
        let trimmed = path.split('/').map(str::trim);
        let segments = Vec::from_iter(trimmed.filter(|segment| !matches!(*segment, "" | ".")));

        // A parser of URLs takes the `a` of `//a/admin` for a host. Since each server drops other
        // segments, any of them may then be missing.
        let may_shrink = path.starts_with("//") || segments.iter().copied().any(may_drop_segments);
        self.0.iter().any(|names| {
            let mut rest = segments.iter();
            names.iter().all(|name| match may_shrink {
                true => rest.any(|segment| is_named(segment, name)),
                false => rest.next().is_some_and(|segment| is_named(segment, name)),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_protected(path: &str) -> bool {
        ProtectedPaths::new(&["/Admin/".into(), "/api/users".into()]).contains(path)
    }

    #[test]
    fn every_spelling_of_a_protected_path_is_protected() {
        for path in [
            "/admin",
            "/admin/",
            "/admin/users",
            "/ADMIN",
            "//admin",
            "/./admin",
            "/%2e/admin",
            "/%61dmin",
            "/%2561dmin",
            "/%25252525252561dmin",
            "/%2fadmin",
            "/admin%2Fusers",
            "/api%2fusers",
            "/api//./users",
            "/api\\users",
            "/api%5Cusers",
            "/admin;a=1",
            "/;a/admin",
            "/;a%2fb/admin",
            "/api;a/users",
            "/open/../admin",
            "/open/%2e%2e/admin",
            "/open/..;/admin",
            "/a%2fb/../admin",
            "/admin/../open",
            "/admin.json",
            "/admin.",
            "/admin%20",
            "/%20admin",
            "/admin%00",
            "/admin%3f",
            "/api/u%C5%BFers",
            "/adm%C4%B0n",
            "/%c1%a1dmin",
            "/%e0%81%a1dmin",
            "/%u0061dmin",
            "/%uff41dmin",
            "/%EF%BD%81dmin",
            "/ad%09min",
            "//host/admin",
            "/\\host/admin",
            "http://host/admin",
            "/index.php/admin",
        ] {
            assert!(is_protected(path), "{path}");
        }
    }

    #[test]
    fn other_paths_stay_open() {
        for path in [
            "/",
            "*",
            "/administrator",
            "/admin-guide",
            "/blog/admin",
            "/api",
            "/api/orders/users",
            "/a/../b",
            "/cart;jsessionid=1",
            "/caf%C3%A9/100%25used",
            "/caf%E9",
            "//static/app.css",
            "/index.php/shop",
        ] {
            assert!(!is_protected(path), "{path}");
        }
    }
}
