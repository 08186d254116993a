//! Wildcard patterns with `*`, `?` and the user name variable.

/// The policy variable for the caller's name.
const USER: &str = "${aws:username}";

/// A pattern token.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    Char(char),
    One,
    Any,
}

/// Matches text against a pattern in which `*` matches any sequence and `?` one character.
pub fn is_like(pattern: &str, text: &str) -> bool {
    is_like_for(pattern, text, None)
}

/// Like [`is_like`], but substitutes the user name. Without a user, a pattern with the variable
/// matches nothing.
pub fn is_like_for(pattern: &str, text: &str, user: Option<&str>) -> bool {
    let mut parts = Vec::new();
    for (number, piece) in pattern.split(USER).enumerate() {
        if number > 0 {
            // A `*` in a user name is literal.
            let Some(user) = user else { return false };
            parts.extend(user.chars().map(Part::Char));
        }
        parts.extend(piece.chars().map(|c| match c {
            '*' => Part::Any,
            '?' => Part::One,
            c => Part::Char(c),
        }));
    }
    fits(&parts, &text.chars().collect::<Vec<_>>())
}

fn fits(parts: &[Part], text: &[char]) -> bool {
    let (mut p, mut t, mut star) = (0, 0, None);
    while t < text.len() {
        match parts.get(p) {
            Some(Part::Any) => {
                star = Some((p, t));
                p += 1;
            }
            Some(part) if *part == Part::One || *part == Part::Char(text[t]) => {
                (p, t) = (p + 1, t + 1);
            }
            // Backtrack: the last `*` consumes one more character.
            _ => match star {
                Some((at, from)) => {
                    star = Some((at, from + 1));
                    (p, t) = (at + 1, from + 1);
                }
                None => return false,
            },
        }
    }
    parts[p..].iter().all(|part| *part == Part::Any)
}

/// Returns the first unsupported policy variable in `text`.
pub fn unknown_variable(text: &str) -> Option<&str> {
    let rest = text.split("${").skip(1).find(|rest| !rest.starts_with(&USER[2..]))?;
    Some(rest.split('}').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns() {
        for (pattern, text, is) in [
            ("b/*", "b/x/y", true),
            ("b/*.html", "b/x.html", true),
            ("b/*.html", "b/x.htm", false),
            ("b/a?c*", "b/abcd", true),
            ("b", "b/x", false),
            ("b/**x", "b/xx", true),
            ("home/${aws:username}/*", "home/a*/x", true),
            ("home/${aws:username}/*", "home/ab/x", false),
        ] {
            assert_eq!(is_like_for(pattern, text, Some("a*")), is, "{pattern} {text}");
        }
        assert!(!is_like("${aws:username}*", "x"));
        assert_eq!(unknown_variable("${aws:username}/${aws:userid}"), Some("aws:userid"));
        assert_eq!(unknown_variable("${aws:username}/x"), None);
    }
}
