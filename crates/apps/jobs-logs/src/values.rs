//! Masks the values of a statement that a database repeats in its error message.
//!
//! A message does not escape what it quotes, so the end of a value cannot be found. Everything from
//! the first quote that is not a name is therefore dropped, except for a known ending.

use std::borrow::Cow;

/// Text that marks a message as a database's: the names of drivers and their exceptions, and the
/// wording of common errors, for the drivers that add no name.
const MARKERS: [&str; 23] = [
    "WordPress database error",
    "psycopg",
    "asyncpg",
    "django.db",
    "sqlalchemy",
    "PG::",
    "pq: ",
    "SQL",
    "mysql",
    "Mysql",
    "mariadb",
    "ERROR:  ",
    "FATAL:  ",
    "invalid input ",
    "value out of range",
    "is out of range for type",
    "malformed array literal",
    "at or near ",
    "violates ",
    "Duplicate entry ",
    "ncorrect ",
    "to use near ",
    "unknown command",
];
/// The beginnings of the parts that repeat the statement or a row.
const DETAILS: [&str; 9] = [
    "for query ",
    "DETAIL:",
    "Detail:",
    "LINE 1:",
    "CONTEXT:",
    "[SQL:",
    "SQL: ",
    "Key (",
    "Failing row contains",
];
/// The words after which a quote holds a name.
const BEFORE_NAME: &str = "at column constraint database directory encoding extension file function \
    host in index key name on parameter relation role schema sequence slot socket table tablespace \
    trigger type user view";
const ENDINGS: [&str; 6] = [
    " for key ",
    " for column ",
    " is out of range",
    " is not a valid",
    " not recognized",
    " at line ",
];
/// redis-py puts the arguments of a failed command before this.
const REDIS_PIPELINE: &str = ") of pipeline caused error";

/// Returns a message without the values that a database has repeated in it.
pub(super) fn without_values(message: &str) -> Cow<'_, str> {
    if let Some((command, error)) = message.rsplit_once(REDIS_PIPELINE)
        && let Some((before, command)) = command.split_once("Command # ")
    {
        let name = Vec::from_iter(command.splitn(3, ' ').take(2)).join(" ");
        return format!("{before}Command # {name} …{REDIS_PIPELINE}{}", without_quoted(error))
            .into();
    }
    without_quoted(message)
}

fn without_quoted(message: &str) -> Cow<'_, str> {
    if !MARKERS.iter().any(|marker| message.contains(marker)) {
        return message.into();
    }
    let is_word_start = |start: &usize| {
        !message[..*start].ends_with(char::is_alphanumeric) || message[..*start].ends_with("\\n")
    };
    let starts = DETAILS.iter().flat_map(|detail| message.match_indices(detail));
    let end = starts.map(|(start, _)| start).filter(is_word_start).min();
    let message = &message[..end.unwrap_or(message.len())];
    let mut previous = "";
    let mut start = 0;
    for word in message.split(' ') {
        let is_name = BEFORE_NAME.split(' ').any(|noun| noun.eq_ignore_ascii_case(previous));
        // A driver's tuple, such as `(1062, "Duplicate entry …")`, quotes the whole message.
        let is_whole = previous
            .strip_suffix(',')
            .is_some_and(|code| code.ends_with(|c: char| c.is_ascii_digit()));
        if word.trim_start_matches('\\').starts_with(['"', '\'', '`']) && !is_name && !is_whole {
            let rest = &message[start..];
            let ending = ENDINGS.iter().filter_map(|ending| rest.rfind(ending)).max();
            return format!("{}?{}", &message[..start], &rest[ending.unwrap_or(rest.len())..])
                .into();
        }
        start += word.len() + 1;
        if !word.is_empty() {
            previous = word.rsplit(['(', '"', '\'']).next().unwrap_or(word);
        }
    }
    message.trim_end().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_masked_and_names_stay() {
        let cases = r#"
            ERROR:  invalid input syntax for type integer: "xy" zzy" at character 8 => ERROR:  invalid input syntax for type integer: ?
            error: invalid input syntax for type uuid: "xyzzy" => error: invalid input syntax for type uuid: ?
            pq: value "31415926535" is out of range for type integer => pq: value ? is out of range for type integer
            PG::SyntaxError: ERROR:  syntax error at or near "xyzzy" => PG::SyntaxError: ERROR:  syntax error at or near ?
            IntegrityError('duplicate key value violates unique constraint "u"\nDETAIL:  Key (a)=(xyzzy)') => IntegrityError('duplicate key value violates unique constraint "u"\n
            sqlalchemy.exc.DataError: too long [SQL: INSERT INTO a VALUES (xyzzy)] => sqlalchemy.exc.DataError: too long
            IntegrityError: (1062, "Duplicate entry 'xy' for key 'zzy' for key 'email'") => IntegrityError: (1062, "Duplicate entry ? for key 'email'")
            Error 1366: Incorrect integer value: 'xyzzy' for column 'n' at row 1 => Error 1366: Incorrect integer value: ? for column 'n' at row 1
            ERR unknown command 'xyzzy', with args beginning with: 'xyzzy' => ERR unknown command ?
            Command # 1 (LPUSH queue xyzzy) of pipeline caused error: OOM used memory > 'maxmemory' => Command # 1 (LPUSH …) of pipeline caused error: OOM used memory > 'maxmemory'
            ERROR:  could not extend file "base/1/2": No space left on device
            psycopg.OperationalError: connection to server at "db", port 5432 failed: FATAL:  password authentication failed for user "shop"
            django.db.utils.ProgrammingError: column "total" of relation "orders" does not exist
            PostgreSQL: Table 'shop.orders' doesn't exist
            KeyError: 'price'"#;
        for case in cases.trim().lines().map(str::trim) {
            let (message, masked) = case.split_once(" => ").unwrap_or((case, case));
            assert_eq!(without_values(message), masked);
        }
    }
}
