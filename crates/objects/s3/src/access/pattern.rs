//! Wildcard patterns with `*`, `?` and the user name variable.

/// The policy variable for the caller's name.
const USERNAME_VARIABLE: &str = "${aws:username}";

/// A pattern token.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    Char(char),
    AnyChar,
    AnySequence,
}

/// Matches text against a pattern in which `*` matches any sequence and `?` one character.
pub fn wildcard_match(pattern: &str, text: &str) -> bool {
    wildcard_match_for(pattern, text, None)
}

/// Like [`wildcard_match`], but substitutes the user name. Without a user, a pattern with the variable
/// matches nothing.
pub fn wildcard_match_for(pattern: &str, text: &str, user: Option<&str>) -> bool {
    let mut tokens = Vec::new();
    for (number, piece) in pattern.split(USERNAME_VARIABLE).enumerate() {
        if number > 0 {
            // A `*` in a user name is literal.
            let Some(user) = user else { return false };
            tokens.extend(user.chars().map(Token::Char));
        }
        tokens.extend(piece.chars().map(|c| match c {
            '*' => Token::AnySequence,
            '?' => Token::AnyChar,
            c => Token::Char(c),
        }));
    }
    match_tokens(&tokens, &text.chars().collect::<Vec<_>>())
}

fn match_tokens(tokens: &[Token], text: &[char]) -> bool {
    let mut p = 0;
    let mut t = 0;
    let mut star = None;
    while t < text.len() {
        match tokens.get(p) {
            Some(Token::AnySequence) => {
                star = Some((p, t));
                p += 1;
            }
            Some(part) if *part == Token::AnyChar || *part == Token::Char(text[t]) => {
                (p, t) = (p + 1, t + 1);
            }
            // Backtrack: the last `*` consumes one more character.
            _ => match star {
                Some((star_pos, from)) => {
                    star = Some((star_pos, from + 1));
                    (p, t) = (star_pos + 1, from + 1);
                }
                None => return false,
            },
        }
    }
    tokens[p..].iter().all(|part| *part == Token::AnySequence)
}

/// Returns the first unsupported policy variable in `text`.
pub fn unknown_variable(text: &str) -> Option<&str> {
    let rest = text.split("${").skip(1).find(|rest| !rest.starts_with(&USERNAME_VARIABLE[2..]))?;
    Some(rest.split('}').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_wildcards_and_variables() {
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
            assert_eq!(wildcard_match_for(pattern, text, Some("a*")), is, "{pattern} {text}");
        }
        assert!(!wildcard_match("${aws:username}*", "x"));
        assert_eq!(unknown_variable("${aws:username}/${aws:userid}"), Some("aws:userid"));
        assert_eq!(unknown_variable("${aws:username}/x"), None);
    }
}
