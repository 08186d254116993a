//! Decides what is secret, for messages, errors, assistants and the console, and masks it.
//!
//! **Invariant**: a variable that [`is_secret_variable`] hides is also masked where a program has
//! printed it, unless its value is too short to recognise or is part of a public name.
//!
//! **Where to look**: `names.rs` judges the names of variables, `patterns.rs` finds secrets by their form,
//! and `credentials.rs` finds them in a spec. `erasure.rs` removes the quotes of deleted events.
//!
//! **Must not know**: where a text comes from, and who reads it.

mod credentials;
mod erasure;
mod names;
mod patterns;
mod text;

pub use credentials::{credentials_in_argument, credentials_in_variable};
pub use erasure::Erasure;
pub use text::plain;

use patterns::{flag_values, has_digit, labelled_values, long_runs, passwords};
use percent_encoding::percent_decode_str;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;

const MASK: &str = "***";
const WORD_ENDS: [char; 4] = [' ', '\t', '\n', '"'];
/// A shorter value, such as `true` or a port, occurs in unrelated text.
const SECRET_BYTES_MIN: usize = 6;
/// The same for one line of a longer value, such as a private key.
const LINE_BYTES_MIN: usize = 16;
/// Only a secret of this length is recognised by its ends. Whoever has guessed both still lacks 16 bytes.
const LONG_BYTES_MIN: usize = 2 * SECRET_BYTES_MIN + 16;

/// Returns whether a variable's whole value is secret. [`mask`] finds the password in any other URL.
pub fn is_secret_variable(name: &str, value: &str) -> bool {
    names::marks_secret(name, value)
        || labelled_values(value).next().is_some()
        || flag_values(value).next().is_some()
        || !names::is_identifier(name) && long_runs(&mask(value, &[])).next().is_some()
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
        flag_values(value).for_each(|password| self.insert(password));

        if !value.trim().contains(char::is_whitespace) {
            value.split(',').for_each(|item| self.add_item(item));
        }
    }

    /// Adds one key of a list, and the secret part of `USER:PASSWORD` or of a webhook's address.
    fn add_item(&mut self, item: &str) {
        self.insert(item);
        long_runs(item).filter(|run| has_digit(run)).for_each(|key| self.insert(key));

        if let Some((user, rest)) = item.split_once([':', '/'])
            && !user.is_empty()
            && !rest.starts_with('/')
        {
            self.insert(rest.rsplit_once('@').map_or(rest, |(password, _)| password));
        }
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
        flag_values(&command.join(" ")).for_each(|password| self.insert(password));
    }

    /// Adds what is secret in an ordinary environment variable.
    pub fn add_variable(&mut self, name: &str, value: &str) {
        if is_secret_variable(name, value) { self.add(value) } else { self.add_passwords_in(value) }
    }

    pub fn values(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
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
    let mut ranges = whole_secrets(&text, known);

    // Of a secret that was cut, only a fixed part is compared. Otherwise whoever can cause an error could
    // extend a known part, such as the end of a URL, letter by letter.
    let all = known.iter().flat_map(|secrets| &secrets.0).map(String::as_str);
    let (long, short): (Vec<&str>, Vec<&str>) =
        all.partition(|secret| secret.len() >= LONG_BYTES_MIN);
    for secret in long {
        if let Some(remainder) = leading_remainder(&text, secret)
            && !overlaps_any(secret, secret.len() - SECRET_BYTES_MIN..secret.len(), &short)
        {
            // In `got sesame`, the last word is the password of `--requirepass sesame`, and nothing was cut.
            let last_word = text[..remainder.end].rfind(' ').map(|at| at + 1..remainder.end);
            if !last_word.is_some_and(|word| ranges.contains(&word)) {
                ranges.push(remainder);
            }
        }

        // A long error is shortened before its secrets are known, so it may end within one.
        let head = &secret[..secret.ceil_char_boundary(SECRET_BYTES_MIN)];
        for (at, _) in
            text.match_indices(head).filter(|_| !overlaps_any(secret, 0..head.len(), &short))
        {
            let rest = &text[at..text.ceil_char_boundary(text.len().min(at + secret.len()))];
            ranges.extend(rest.find('…').map(|length| at..at + length));
        }
    }

    // A short secret could be guessed in halves, so any word that was cut is taken for one.
    if !short.is_empty() {
        for (end, _) in text.match_indices('…') {
            let start = text[..end].rfind(WORD_ENDS).map_or(0, |at| at + 1);
            if end - start >= SECRET_BYTES_MIN {
                ranges.push(start..end);
            }
        }
    }
    replace(&text, ranges)
}

/// Returns whether a part of a secret has bytes of another, as the end of a connection string may.
fn overlaps_any(secret: &str, part: Range<usize>, others: &[&str]) -> bool {
    let mut found = others.iter().flat_map(|other| secret.match_indices(*other));
    found.any(|(at, other)| at < part.end && part.start < at + other.len())
}

/// Drops the first word of a text whose beginning was cut off, unless it is the only one. It may be the
/// end of a short secret, which [`mask`] does not recognise.
pub fn without_cut_word(text: &str) -> &str {
    text.trim_end().find(WORD_ENDS).map_or(text, |at| &text[at + 1..])
}

/// Only the end of a program's output is kept, so it may begin within a secret.
fn leading_remainder(text: &str, secret: &str) -> Option<Range<usize>> {
    let tail = &secret[secret.floor_char_boundary(secret.len() - SECRET_BYTES_MIN)..];
    let mut opening = &text[..text.floor_char_boundary(secret.len())];
    if !secret.contains(char::is_whitespace) {
        opening = opening.split(char::is_whitespace).next()?;
    }

    opening.rfind(tail).map(|at| 0..at + tail.len())
}

/// Masks a line that was not cut. It may echo a visitor, so no part of a secret is matched.
pub fn mask_line(text: &str, known: &[&Secrets]) -> String {
    let text = plain(text);
    replace(&text, whole_secrets(&text, known))
}

/// Masks only the known secrets, and leaves all else as it is.
pub fn mask_known<'a>(text: &'a str, known: &Secrets) -> Cow<'a, str> {
    let ranges = Vec::from_iter(occurrences(text, known));
    if ranges.is_empty() { text.into() } else { replace(text, ranges).into() }
}

fn occurrences(text: &str, known: &Secrets) -> impl Iterator<Item = Range<usize>> {
    let found = known.values().flat_map(|secret| text.match_indices(secret));
    found.map(|(at, secret)| at..at + secret.len())
}

fn whole_secrets(text: &str, known: &[&Secrets]) -> Vec<Range<usize>> {
    let mut ranges = passwords(text);
    ranges.extend(known.iter().flat_map(|secrets| occurrences(text, secrets)));
    ranges
}

fn replace(text: &str, mut ranges: Vec<Range<usize>>) -> String {
    ranges.sort_by_key(|range| range.start);
    let mut masked = String::new();
    let mut copied = 0;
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

    #[test]
    fn line_confirms_no_partial_guess() {
        let mut secrets = Secrets::default();
        secrets.add("sk_live_abcdefghijk");
        secrets.add("sesame");
        let masked = |text: &str| mask_line(text, &[&secrets]);

        assert_eq!(masked("got sk_live_abcdefghijk"), "got ***");
        assert_eq!(masked("efghijk sesame sk_live_a…"), "efghijk *** sk_live_a…");
    }

    #[test]
    fn right_and_wrong_guesses_before_a_known_end_look_alike() {
        let mut secrets = Secrets::default();
        secrets.add("postgres://shop:sesame@db/shop");

        assert_eq!(mask("e@db/shop is no number", &[&secrets]), "*** is no number");
        assert_eq!(mask("x@db/shop is no number", &[&secrets]), "*** is no number");
        assert_eq!(mask("cannot reach db/shop", &[&secrets]), "cannot reach db/shop");
    }

    #[test]
    fn no_half_of_a_short_secret_is_confirmed() {
        let mut secrets = Secrets::default();
        secrets.add("abcdefghijkl");
        secrets.add("Server=db;User=shop;Password=abcdefghijkl");

        check(&secrets, &["got abcdef… => got ***…", "got uvwxyz… => got ***…", "ghijkl is wrong"]);
        assert_eq!(without_cut_word("ghijkl is wrong"), "is wrong");
    }

    #[test]
    fn long_secret_is_recognised_by_either_end() {
        let mut secrets = Secrets::default();
        secrets.add("abcdefghijklmnopqrstuvwxyzABCD");

        check(
            &secrets,
            &["got abcdefgh… => got ***…", "got another…", "wxyzABCD fails => *** fails"],
        );
    }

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
    fn headers_and_fields_are_masked_without_being_known() {
        let cases = [
            "Authorization: Bearer abc fails => Authorization: Bearer *** fails",
            "proxy-authorization:basic YTpi => proxy-authorization:basic ***",
            "map[Authorization:[Basic YTpi]] => map[Authorization:[Basic ***]]",
            r#"{"HTTP_AUTHORIZATION"=>"Token é"} => {"HTTP_AUTHORIZATION"=>"Token ***"}"#,
            "Authorization: SSWS 00abcdef => Authorization: ***",
            "(b'authorization', b'Bearer e30.e30.x-y') => (b'authorization', b'Bearer ***')",
            "Cookie: a=b; session=c\nHost: a => Cookie: ***\nHost: a",
            "X-Api-Key: abc123 => X-Api-Key: ***",
            r#"{"apiKey":"a\"b","id":"c"} => {"apiKey":"***","id":"c"}"#,
            r#"{\"password\": \"a b\"} => {\"password\": \"***\"}"#,
            "SECRET_KEY_BASE=sesame => SECRET_KEY_BASE=***",
        ];
        check(&Secrets::default(), &cases);
    }

    #[test]
    fn diagnoses_and_advice_stay_readable() {
        let cases = [
            "shop-auth: connection refused by http://token:8080/v1 and valkey: 10.0.0.1:6379",
            "synod scale auth=3 token-api=2 valkey=1",
            "invalid token: expired; KeyError: 'PRICE'; missing key: 'customer'",
            "authorization: permission denied, no Bearer token",
            "cannot pull shop/auth:0123456789abcdef",
            "token= is empty, password:",
        ];
        check(&Secrets::default(), &cases);
    }

    #[test]
    fn variables_of_real_applications_are_hidden_and_masked() {
        let names = "SECRET_KEY_BASE RAILS_MASTER_KEY OTP_SECRET VAPID_PRIVATE_KEY PGPASSWORD \
            ACTIVE_RECORD_ENCRYPTION_KEY_DERIVATION_SALT MARIADB_ROOT_PASSWORD_HASH MYSQL_PWD \
            REDISCLI_AUTH NEO4J_AUTH RABBITMQ_ERLANG_COOKIE RABBITMQ_DEFAULT_PASS RELEASE_COOKIE \
            WORDPRESS_NONCE_SALT APP_KEYS API_TOKEN_SALT SENTRY_DSN MAILER_DSN SLACK_WEBHOOK_URL \
            GITEA__database__PASSWD GITLAB_SECRETS_DB_KEY_BASE PAPERLESS_DBPASS BORG_PASSPHRASE \
            AWS_SECRET_ACCESS_KEY N8N_ENCRYPTION_KEY MEILI_MASTER_KEY ZITADEL_MASTERKEY TS_AUTHKEY \
            ADMIN_TOKEN CREDS_IV VPN_IPSEC_PSK WEBPASSWORD mail__options__auth__pass \
            SECRETS_COOKIE GOOGLE_CREDENTIALS AIRFLOW__CORE__FERNET_KEY";
        for name in names.split(' ') {
            // Nothing but the name marks this value.
            let mut secrets = Secrets::default();
            secrets.add_variable(name, "sesame");

            assert!(is_secret_variable(name, "sesame"), "{name}");
            assert_eq!(mask("got sesame", &[&secrets]), "got ***", "{name}");
        }
    }

    #[test]
    fn secret_part_of_a_variable_is_masked_alone() {
        for (name, value, part) in [
            ("NEO4J_AUTH", "neo4j/sesame", "sesame"),
            ("APP_KEYS", "first,sesame", "sesame"),
            ("SQL_DSN", "root:sesame@tcp(db)/shop", "sesame"),
            ("REDIS_ARGS", "--requirepass sesame", "sesame"),
            ("GITLAB_OMNIBUS_CONFIG", "rails['smtp_password'] = 'sesame'", "sesame"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Basic sesame", "sesame"),
            ("PING", "https://a.example/0123456789abcdef", "0123456789abcdef"),
        ] {
            let mut secrets = Secrets::default();
            secrets.add_variable(name, value);

            assert!(is_secret_variable(name, value), "{name}");
            assert_eq!(mask(&format!("got {part}"), &[&secrets]), "got ***", "{name}");
        }
    }

    #[test]
    fn settings_are_no_secrets() {
        let variables = "POSTGRES_PASSWORD_FILE=/run/secrets/db POSTGRES_HOST_AUTH_METHOD=password \
            KEYCLOAK_REALM=master NEXTAUTH_URL=https://a.example PASSENGER_APP_ENV=production \
            GOOGLE_APPLICATION_CREDENTIALS=/etc/key.json GIT_COMMIT=0123456789abcdef0123 \
            CASSANDRA_KEYSPACE=orders VALKEY_NODES=cache1 COOKIE_SECURE=true UPSTREAM=auth:8080";
        for variable in variables.split(' ') {
            let (name, value) = variable.split_once('=').unwrap();
            assert!(!is_secret_variable(name, value), "{name}");
        }
    }

    #[test]
    fn no_mixture_of_separators_splits_a_character() {
        let parts = Vec::from_iter(
            "token|cookie|authorization|Bearer |=|:|://|@| |\"|\\|é|…|\n".split('|'),
        );
        let mut secrets = Secrets::default();
        secrets.add("tokenéé");

        for number in 0..parts.len().pow(4) {
            let picked = (0..4).map(|place| parts[number / parts.len().pow(place) % parts.len()]);
            let text = format!("{}é tokenéé", String::from_iter(picked));
            assert!(!mask(&text, &[&secrets]).ends_with("tokenéé"), "{text}");
        }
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
            "bad key sk_live_12… or sk_live_9…, and … => bad key ***… or ***…, and …",
            "got open/sesame, 0123abcd0123abcd => got ***, ***",
            "hunter22 hunter33 /volume => *** *** /volume",
            "true: shop/postgres in production",
        ];
        check(&secrets, &cases);
    }
}
