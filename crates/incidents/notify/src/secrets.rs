//! Masks passwords and known secrets, because more people read a chat than may read those.

use crate::text::plain;
use percent_encoding::percent_decode_str;
use std::collections::BTreeSet;
use std::ops::Range;

const MASK: &str = "***";
/// A shorter value, such as `true` or a port, occurs in unrelated text.
const SECRET_BYTES_MIN: usize = 6;
/// The same for one line of a longer value, such as a private key.
const LINE_BYTES_MIN: usize = 16;
/// The endings of the names whose values are secret.
const SECRET_NAMES: [&str; 11] = [
    "password",
    "passwd",
    "_pass",
    "_pwd",
    "_pw",
    "secret",
    "token",
    "_key",
    "apikey",
    "requirepass",
    "masterauth",
];

fn is_secret_name(name: &str) -> bool {
    SECRET_NAMES.iter().any(|ending| {
        let end = name.get(name.len().saturating_sub(ending.len())..);
        end.is_some_and(|end| end.eq_ignore_ascii_case(ending))
    })
}

/// Finds the password in a URL whose authority begins at `start`. It may have unescaped characters.
fn url_password(text: &str, start: usize) -> Option<Range<usize>> {
    let url = text[start..].split("://").next()?;
    let url = url.split(|c: char| c.is_whitespace() || c == '"').next()?;
    let (credentials, _) = url.rsplit_once('@')?;
    let (user, password) = credentials.split_once(':')?;
    let is_port = password.split_once('/').is_some_and(|(port, _)| port.parse::<u16>().is_ok());
    (!is_port && !user.contains('/')).then_some(start + user.len() + 1..start + credentials.len())
}

/// Finds the value that begins at `start`, without its quotes.
fn assigned_value(text: &str, start: usize) -> Range<usize> {
    let quote = text[start..].chars().next().filter(|c| matches!(c, '"' | '\''));
    let start = start + usize::from(quote.is_some());
    let length = text[start..].find(|c: char| match quote {
        Some(quote) => c == quote || c == '\n',
        None => c.is_whitespace(),
    });
    start..length.map_or(text.len(), |length| start + length)
}

/// Finds the passwords in URLs, and the values of `password=` and the like.
fn passwords(text: &str) -> Vec<Range<usize>> {
    let in_urls = text.match_indices("://").filter_map(|(at, _)| url_password(text, at + 3));
    let assignments = text.match_indices('=').filter(|(at, _)| is_secret_name(&text[..*at]));
    let assigned = assignments.map(|(at, _)| assigned_value(text, at + 1));
    in_urls.chain(assigned).filter(|range| !range.is_empty()).collect()
}

/// The values that no message may contain.
#[derive(Default)]
pub struct Secrets(BTreeSet<String>);

impl Secrets {
    fn insert(&mut self, value: &str) {
        let value = plain(value.trim());
        if value.len() >= SECRET_BYTES_MIN {
            self.0.insert(value);
        }
    }

    /// Adds a secret, and those of its parts that a program may print alone.
    pub fn add(&mut self, value: &str) {
        self.insert(value);
        for line in value.lines().filter(|line| line.trim().len() >= LINE_BYTES_MIN) {
            self.insert(line);
        }
        self.add_passwords_in(value);
    }

    /// Adds the passwords in a text that is not secret as a whole.
    fn add_passwords_in(&mut self, text: &str) {
        for range in passwords(text) {
            let password = &text[range];
            self.insert(password);
            self.insert(&percent_decode_str(password).decode_utf8_lossy());
        }
    }

    /// Adds the passwords in a command, also those that follow a flag such as `--password`.
    pub fn add_command(&mut self, command: &[String]) {
        command.iter().for_each(|argument| self.add_passwords_in(argument));
        let words = Vec::from_iter(command.iter().flat_map(|one| one.split_whitespace()));
        for pair in words.windows(2) {
            let is_secret_flag = pair[0].starts_with("--") && is_secret_name(pair[0]);
            if is_secret_flag && !pair[1].starts_with('-') {
                self.insert(pair[1].trim_matches(['"', '\'']));
            }
        }
    }

    /// Adds what is secret in an ordinary environment variable.
    pub fn add_variable(&mut self, name: &str, value: &str) {
        if is_secret_name(name) { self.add(value) } else { self.add_passwords_in(value) }
    }

    /// Drops the values that are part of a public name. Masking the name would give them away.
    pub fn exempt(&mut self, name: &str) {
        self.0.retain(|secret| !name.contains(secret.as_str()));
    }
}

/// Replaces the passwords and the `known` secrets in a text.
pub fn mask(text: &str, known: &[&Secrets]) -> String {
    // A colour code within a secret would hide it here, but not from the reader.
    let text = plain(text);
    let mut ranges = passwords(&text);
    let opening = &text[..text.ceil_char_boundary(SECRET_BYTES_MIN.min(text.len()))];
    for secret in known.iter().flat_map(|secrets| &secrets.0) {
        ranges.extend(text.match_indices(secret.as_str()).map(|(at, _)| at..at + secret.len()));
        // Only the end of a program's output is kept, so it may begin within a secret.
        if opening.len() >= SECRET_BYTES_MIN {
            let mut rests = secret.match_indices(opening).map(|(at, _)| &secret[at..]);
            ranges.extend(rests.find(|rest| text.starts_with(*rest)).map(|rest| 0..rest.len()));
        }
    }
    ranges.sort_by_key(|range| range.start);
    let (mut masked, mut copied) = (String::new(), 0);
    for range in ranges {
        if range.start >= copied {
            masked.push_str(&text[copied..range.start]);
            masked.push_str(MASK);
        }
        copied = range.end.max(copied);
    }
    masked + &text[copied..]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(secrets: &Secrets, cases: &[&str]) {
        for &case in cases {
            let (text, expected) = case.split_once(" => ").unwrap_or((case, case));
            assert_eq!(mask(text, &[secrets]), expected);
        }
    }

    #[test]
    fn passwords_are_masked_without_being_known() {
        let cases = [
            "at postgres://u:pw@db/é => at postgres://u:***@db/é",
            "redis://:p@s/s@a,amqp://b:c@d => redis://:***@a,amqp://b:***@d",
            "PGPASSWORD=x password='a b' é=1 => PGPASSWORD=*** password='***' é=1",
            "http://web:8080/@ann ssh://git@host:22 http://a/b:c@d token=",
            "",
        ];
        check(&Secrets::default(), &cases);
    }

    #[test]
    fn known_secrets_are_masked_in_every_form() {
        let mut secrets = Secrets::default();
        for value in ["sk_live_123456\n", "123456789", "true", "postgres", "a\n0123abcd0123abcd"] {
            secrets.add(value);
        }
        secrets.add_variable("DATABASE_URL", "mysql://u:open%2Fsesame@db");
        secrets.add_variable("MODE", "production");
        secrets.add_variable("MYSQL_PWD", "hunter22");
        secrets.add_command(&[
            "sh".into(),
            "redis-server --requirepass 'hunter33' --dir /volume".into(),
        ]);
        secrets.exempt("shop-postgres");
        let cases = [
            "bad key sk_\x1b[1mlive_123456! => bad key ***!",
            "(sk_live_123456789) => (***)",
            "ive_123456 is wrong => *** is wrong",
            "got open/sesame, 0123abcd0123abcd => got ***, ***",
            "hunter22 hunter33 /volume => *** *** /volume",
            "true: shop/postgres in production",
        ];
        check(&secrets, &cases);
    }
}
