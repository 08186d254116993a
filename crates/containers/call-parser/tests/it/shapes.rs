use synod_base::Rng;
use synod_call_parser::Dialect::{self, MySql, Postgres};
use synod_call_parser::{SHAPE_BYTES_MAX, shape};

/// Checks lines of the form `STATEMENT => SHAPE`.
fn check(dialect: Dialect, cases: &str) {
    let mut wrong = Vec::new();
    for (text, expected) in cases.trim().lines().map(|line| line.split_once(" => ").unwrap()) {
        let found = shape(text.as_bytes(), dialect, false);
        if &*found != expected {
            wrong.push(format!("{} => {}", text.trim(), &*found));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn postgres_statements() {
    check(
        Postgres,
        r#"
        SELECT "t"."a", "t"."b", "t"."c", "t"."d" FROM "t" WHERE "t"."id" = $1 LIMIT 21 => SELECT t.a, t.b, … FROM t WHERE t.id = ? LIMIT ?
        select a from t where b in (1, -2, 3.5e-7, 0xff, 1_000) and c is not null => select a from t where b in (?) and c is not null
        SELECT a FROM t WHERE b IN ($1::int, $2::int, $3::int) AND c = ANY(ARRAY['x','y']) => SELECT a FROM t WHERE b IN (?::int) AND c = ANY(ARRAY[?])
        INSERT INTO t (a, b, c) VALUES (1, NULL, true), (2, 'x', DEFAULT) RETURNING id => INSERT INTO t (a, b, …) VALUES (?) RETURNING id
        UPDATE t SET a = CASE WHEN (id = 1) THEN 2 WHEN (id = 3) THEN 4 ELSE NULL END => UPDATE t SET a = CASE WHEN (id = ?) THEN ? ELSE ? END
        DELETE FROM t WHERE (a = 1 OR a = 2 OR a = 3) OR b = c.d => DELETE FROM t WHERE (a = ?) OR b = c.d
        SELECT B'01', X'ff', N'x', U&'x', U&"x", E'\'x', $$x$$, $a$ $$x $a$, 'x''y' => SELECT ?
        SELECT /* x /* x */ ' */ a -- x => SELECT a
        SELECT a FROM events_2024_01, tenant_ab12cd34.t1 => SELECT a FROM events_?_?, tenant_?.t1
        SELECT größe FROM t WHERE a = x AND b = "x" AND c IN ("x", y) AND "x y" => SELECT größe FROM t WHERE a = ? AND b = ? AND c IN (?) AND ?
        SELECT a FROM t WHERE b = 'x\' AND c = ' x ' => SELECT a FROM t WHERE b = …
        SELECT a FROM t WHERE b = ‘x’ => SELECT a FROM t WHERE b = …
        SELECT a FROM t WHERE b = 'O'x' AND c = 'O'x' => SELECT …
        SELECT a FROM t WHERE b = 'dogs' x' => SELECT …
        BEGIN; INSERT INTO t VALUES (1); INSERT INTO t VALUES (2); COMMIT; => BEGIN; INSERT INTO t VALUES (?); COMMIT
        DECLARE "_django_curs_1_sync_2" NO SCROLL CURSOR FOR SELECT a FROM t => DECLARE ? NO SCROLL CURSOR FOR SELECT a FROM t
        FETCH FORWARD 100 FROM c_1 => FETCH …
        release savepoint "s140_x1" => RELEASE SAVEPOINT …
        ALTER ROLE x WITH PASSWORD 'x' => ALTER ROLE …
        SET LOCAL app.tenant TO x => SET LOCAL app.tenant …
        SET search_path = x, y => SET search_path …
        SET ROLE tx => SET ROLE …
        CREATE UNIQUE INDEX CONCURRENTLY i ON t (a) WHERE b = 'x' => CREATE UNIQUE INDEX CONCURRENTLY i …
        COPY t FROM STDIN (NULL x) => COPY t …
        x y z => (unknown)
        -- ping => (empty)
        "#,
    );
}

#[test]
fn mysql_statements() {
    check(
        MySql,
        r#"
        SELECT `t`.`a` FROM `t` WHERE b = "x" AND c = ? # x => SELECT t.a FROM t WHERE b = ? AND c = ?
        SELECT _utf8mb4'x', x'ff', 0b01, 'x' "y", 'x\\', 'x\"y' => SELECT ?
        INSERT INTO t (a) VALUES ('x'), ('x\'x') => INSERT INTO t (a) VALUES (?) …
        SELECT /*!40001 SQL_NO_CACHE */ a /* ' /* */ FROM t => SELECT a FROM t
        SELECT a /*!50000 , ' */ x ' */ => SELECT a …
        SELECT a FROM t WHERE b = 1--'x => SELECT a FROM t WHERE b = ? …
        CREATE USER x IDENTIFIED BY x => CREATE USER …
        GRANT ALL ON a.* TO x IDENTIFIED BY 'x' => GRANT ALL …
        SET PASSWORD = 'x' => SET PASSWORD …
        SET @a = x => SET …
        "#,
    );
}

#[test]
fn long_statement_keeps_its_table_and_its_condition() {
    let list = |format: fn(char) -> String| String::from_iter(('a'..='z').map(format));
    let columns = list(|c| format!(r#", "orders_order"."{c}""#));
    let joins = list(|c| format!(" INNER JOIN shop_{c} ON (orders_order.{c} = shop_{c}.id)"));
    let text = format!("SELECT id{columns} FROM orders_order{joins} WHERE state = 'x' ORDER BY id");
    let found = shape(text.as_bytes(), Postgres, false);
    assert!(found.starts_with("SELECT id, orders_order.a, … FROM orders_order INNER"), "{found:?}");
    assert!(found.ends_with(" … WHERE state = ? ORDER BY id") && found.len() <= SHAPE_BYTES_MAX);
}

/// Pieces of values: whatever begins or ends a literal or a comment, and characters of Shift JIS and
/// GBK whose second byte is a backslash or a backtick. A space sets the planted word apart.
const PIECES: [&[u8]; 20] = [
    b" xyzzy ",
    b" xyzzy ",
    b"xyzzy",
    b" 31415926 ",
    b"'",
    b"\"",
    b"\\",
    b"`",
    b"$$",
    b"$",
    b"--",
    b"/*",
    b"*/",
    b"#",
    b"\n",
    b"; SELECT ",
    b"\x95\\",
    b"\xbf`",
    b"\xc3\xa9",
    b",",
];

/// Quotes a value as a driver does that knows the session's character set and backslash mode.
fn literal(rng: &mut Rng, dialect: Dialect, has_escapes: bool) -> Vec<u8> {
    let pieces = Vec::from_iter((0..rng.below(7)).map(|_| PIECES[rng.below(20) as usize]));
    let (open, close, has_escapes): (&str, &str, bool) = match (dialect, rng.below(5)) {
        (Postgres, 0) => return [b"$tag$", &pieces.concat()[..], b"$tag$"].concat(),
        (Postgres, 1) => ("E'", "'", true),
        (Postgres, 2) => ("U&'", "'", false),
        (MySql, 0 | 1) => ("\"", "\"", has_escapes),
        (MySql, 2) => ("_binary'", "'", has_escapes),
        (_, 3) => ("N'", "'", has_escapes),
        _ => ("'", "'", has_escapes),
    };
    let mut text = open.as_bytes().to_vec();
    for piece in pieces {
        match piece {
            b"\\" | b"'" | b"\"" if has_escapes && (piece == b"\\" || rng.below(2) == 0) => {
                text.push(b'\\');
            }
            _ if piece == close.as_bytes() => text.extend(piece),
            _ => {}
        }
        text.extend(piece);
    }
    [&text, close.as_bytes()].concat()
}

#[test]
fn no_value_survives_in_any_mode_or_at_any_cut() {
    let mut rng = Rng::new(1);
    for _ in 0..20_000 {
        let dialect = [Postgres, MySql][rng.below(2) as usize];
        let has_escapes = rng.below(2) == 0;
        let mut text = b"SELECT a FROM t WHERE b".to_vec();
        for _ in 0..4 {
            let between: [&[u8]; 6] = match dialect {
                Postgres => {
                    [b" = ", b"||", b" AND ", b" /* ' xyzzy */ ", b" -- '\n", b" + \"a'\" + "]
                }
                MySql => [b" = ", b",", b" ", b" /* ' xyzzy */ ", b" # '\n", b" + `\xbf`` + "],
            };
            text.extend(between[rng.below(6) as usize]);
            text.extend(literal(&mut rng, dialect, has_escapes));
        }
        for len in [text.len(), rng.below(text.len() as u64) as usize] {
            let found = shape(&text[..len], dialect, len < text.len());
            let is_clean = !found.contains("xy") && !found.contains("31");
            assert!(is_clean, "{} => {found:?}", text[..len].escape_ascii());
        }
    }
}
