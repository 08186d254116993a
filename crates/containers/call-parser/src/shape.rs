//! Reduces a SQL statement to its shape: its text without values, repetitions and long lists.
//!
//! Only queries and changes of rows keep their text. Other statements take bare words as values, as
//! in `SET role = ann`, so they keep only known keywords and the name of a table or a setting.

use crate::call::{Text, UNKNOWN};
use crate::lexer::{Dialect, End, Lexer, Token};

/// The start of a statement that is read.
pub const STATEMENT_BYTES_MAX: usize = 16 << 10;
/// The maximum length of a shape.
pub const SHAPE_BYTES_MAX: usize = 300;
/// What a shape that is too long keeps of the text before its `WHERE`.
const HEAD_BYTES: usize = 160;
/// The items that a list keeps, and that a list of tables keeps.
const ITEMS_MAX: usize = 2;
const TABLES_MAX: usize = 6;
/// A longer expression among the results is left out, so that the table stays visible.
const RESULT_BYTES_MAX: usize = 60;
const DEPTH_MAX: usize = 32;
const MORE: &str = "…";

/// The first words of the statements that keep their text.
const QUERIES: &str = "SELECT INSERT UPDATE DELETE WITH REPLACE MERGE VALUES TABLE CALL DECLARE";
/// The first words of the other statements.
const COMMANDS: &str = "BEGIN COMMIT ROLLBACK SAVEPOINT RELEASE START END ABORT SET RESET SHOW USE \
    CREATE ALTER DROP RENAME TRUNCATE COMMENT GRANT REVOKE LOCK UNLOCK COPY LOAD EXPLAIN DESCRIBE \
    ANALYZE VACUUM OPTIMIZE REINDEX CLUSTER REFRESH CHECKPOINT FLUSH KILL DO PREPARE EXECUTE \
    DEALLOCATE DISCARD FETCH MOVE CLOSE LISTEN UNLISTEN NOTIFY XA";
/// The keywords that may follow those.
const MODIFIERS: &str = "TRANSACTION WORK TO SAVEPOINT ISOLATION LEVEL READ WRITE ONLY COMMITTED \
    UNCOMMITTED REPEATABLE SERIALIZABLE LOCAL SESSION GLOBAL OR REPLACE UNIQUE TEMP TEMPORARY \
    MATERIALIZED CONCURRENTLY IF NOT EXISTS FULL ALL DATA ANALYZE TABLE TABLES INDEX VIEW";
/// The keywords after which nothing is kept.
const LAST_MODIFIERS: &str = "ROLE USER PASSWORD AUTHORIZATION DATABASE SCHEMA SYSTEM EXTENSION \
    FUNCTION PROCEDURE TRIGGER TYPE SEQUENCE NAMES TIME";
/// The keywords after which the name of a table, an index or a setting is kept.
const BEFORE_NAME: &str = "TABLE TABLES INDEX VIEW COPY TRUNCATE LOCK VACUUM SET";

fn keyword(list: &'static str, token: Token<'_>) -> Option<&'static str> {
    let Token::Word(word) = token else { return None };
    list.split(' ').find(|keyword| keyword.eq_ignore_ascii_case(word))
}

/// The meaning of a word within a query.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    /// Begins a list of results, of tables, of rows, or of anything else.
    Results,
    Tables,
    Rows,
    Clause,
    /// Begins a part that programs repeat for each element of a collection.
    Branch,
    BranchEnd,
    Constant,
    Comparison,
    In,
    /// Precedes a `NULL` that belongs to the statement's structure.
    Is,
    /// Begins an expression.
    Prefix,
    None,
}

fn role(word: &str) -> Role {
    let mut buffer = [0; 9];
    let Some(upper) = buffer.get_mut(..word.len()) else { return Role::None };
    upper.copy_from_slice(word.as_bytes());
    upper.make_ascii_uppercase();
    match &*upper {
        b"SELECT" | b"RETURNING" => Role::Results,
        b"FROM" | b"WITH" => Role::Tables,
        b"VALUES" => Role::Rows,
        b"WHERE" | b"SET" | b"GROUP" | b"ORDER" | b"BY" | b"HAVING" | b"LIMIT" | b"ON" | b"FOR"
        | b"INTO" | b"JOIN" | b"UNION" | b"INSERT" | b"UPDATE" | b"DELETE" => Role::Clause,
        b"WHEN" | b"OR" => Role::Branch,
        b"ELSE" | b"END" => Role::BranchEnd,
        b"TRUE" | b"FALSE" | b"NULL" | b"DEFAULT" => Role::Constant,
        b"LIKE" | b"ILIKE" => Role::Comparison,
        b"IN" => Role::In,
        b"IS" | b"NOT" => Role::Is,
        b"CASE" | b"INTERVAL" => Role::Prefix,
        _ => Role::None,
    }
}

/// Appends a name without the numbers and hashes by which programs tell partitions and tenants
/// apart. A single digit stays, as in `t1`.
fn push_name(out: &mut String, name: &str) {
    if !name.bytes().any(|byte| byte.is_ascii_digit()) {
        return out.push_str(name);
    }
    for (i, part) in name.split('_').enumerate() {
        out.push_str(if i > 0 { "_" } else { "" });
        if part.bytes().filter(u8::is_ascii_digit).count() < 2 {
            out.push_str(part);
            continue;
        }
        if !part.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            out.extend(part.chars().take_while(|c| !c.is_ascii_digit()));
        }
        out.push('?');
    }
}

/// The list that is being written at one depth of parentheses. Positions refer to the output.
#[derive(Clone, Copy)]
struct List {
    role: Role,
    /// The number of finished items that were kept, and the place of the last one.
    count: usize,
    previous: (usize, usize),
    item_start: usize,
    /// Where the latest `WHEN` or `OR` of the current item begins, and where its condition does.
    branch: Option<(usize, usize)>,
}

impl List {
    fn new(role: Role, start: usize) -> List {
        List { role, count: 0, previous: (start, start), item_start: start, branch: None }
    }

    /// Drops the latest branch if it repeats the one before it.
    fn end_branch(&mut self, out: &mut String) {
        let Some((start, condition)) = self.branch.take() else { return };
        let before = out[self.item_start..start].strip_suffix(out[condition..].trim_start());
        if before.is_some_and(|before| before.is_empty() || before.ends_with(' ')) {
            out.truncate(start);
        }
    }

    /// Drops the current item if it repeats the one before it, or if the list is long.
    fn end_item(&mut self, out: &mut String) {
        self.end_branch(out);
        let item = out[self.item_start..].trim_start();
        let start = out.len() - item.len();
        let previous = &out[self.previous.0..self.previous.1];
        if self.count > 0 && (item == previous || previous == MORE) {
            return out.truncate(self.previous.1);
        }
        let limit = if self.role == Role::Tables { TABLES_MAX } else { ITEMS_MAX };
        if self.count >= limit || self.role == Role::Results && item.len() > RESULT_BYTES_MAX {
            out.truncate(start);
            out.push_str(MORE);
        }
        (self.count, self.previous) = (self.count + 1, (start, out.len()));
    }
}

struct Writer<'a> {
    lexer: Lexer<'a>,
    out: String,
    list: List,
    /// The lists that enclose `list`.
    outer: Vec<List>,
}

impl<'a> Writer<'a> {
    fn space(&mut self) {
        let is_open = self.out.is_empty() || self.out.ends_with([' ', '(', '[']);
        if !is_open && (self.lexer.is_spaced || self.out.ends_with([',', ';'])) {
            self.out.push(' ');
        }
    }

    fn value(&mut self) {
        // Adjacent strings are one value.
        if self.out.len() == self.list.item_start || !self.out.ends_with(" ?") {
            self.space();
            self.out.push('?');
        }
    }

    /// Writes a statement that keeps its text, up to its semicolon.
    fn query(&mut self, mut token: Token<'a>) -> Result<(), End> {
        let mut before = Role::None;
        if keyword("DECLARE", token).is_some() {
            self.space();
            self.out.push_str("DECLARE ?");
            token = self.lexer.token().and_then(|_| self.lexer.token())?;
        }
        while token != Token::Symbol(b';') {
            before = match token {
                Token::Word(word) => self.word(word, role(word), before),
                Token::Name(name) => self.word(name, Role::None, before),
                Token::Symbol(symbol) => self.symbol(symbol, before)?,
                Token::Value => {
                    self.value();
                    Role::None
                }
            };
            token = self.lexer.token()?;
        }
        Ok(())
    }

    fn word(&mut self, word: &str, role: Role, before: Role) -> Role {
        let role = if self.out.ends_with('.') { Role::None } else { role };
        // A lone name where a value belongs may be a value with the wrong quotes, or with none.
        let is_item = self.list.role == Role::In && self.out.len() == self.list.item_start;
        let is_misplaced = role == Role::None
            && (before == Role::Comparison || is_item)
            && !matches!(self.lexer.peek(), Some(b'.' | b'(' | b'['));
        if is_misplaced || role == Role::Constant && before != Role::Is {
            self.value();
            return Role::None;
        }
        let begins_list = matches!(role, Role::Results | Role::Tables | Role::Rows | Role::Clause);
        if begins_list {
            self.list.end_item(&mut self.out);
        } else if matches!(role, Role::Branch | Role::BranchEnd) {
            self.list.end_branch(&mut self.out);
        }
        let start = self.out.len();
        self.space();
        push_name(&mut self.out, word);
        if begins_list {
            self.list = List::new(role, self.out.len());
        } else if role == Role::Branch {
            self.list.branch = Some((start, self.out.len()));
        }
        role
    }

    fn symbol(&mut self, symbol: u8, before: Role) -> Result<Role, End> {
        match symbol {
            b',' | b')' | b']' => self.list.end_item(&mut self.out),
            _ => self.space(),
        }
        self.out.push(char::from(symbol));
        match symbol {
            b',' => self.list.item_start = self.out.len(),
            b'(' | b'[' if self.outer.len() >= DEPTH_MAX => return Err(End::Ambiguous),
            b'(' | b'[' => {
                let has_values = before == Role::In || self.list.role == Role::Rows;
                let list =
                    List::new(if has_values { Role::In } else { Role::None }, self.out.len());
                self.outer.push(std::mem::replace(&mut self.list, list));
            }
            b')' | b']' => self.list = self.outer.pop().ok_or(End::Broken)?,
            b'=' | b'<' | b'>' => return Ok(Role::Comparison),
            _ => {}
        }
        Ok(Role::None)
    }

    /// Writes the keywords with which another statement begins, and skips to its semicolon.
    fn command(&mut self, verb: &'static str) -> Result<(), End> {
        self.space();
        self.out.push_str(verb);
        let mut has_name = keyword(BEFORE_NAME, Token::Word(verb)).is_some();
        let mut token = self.lexer.token()?;
        while let Some(modifier) = keyword(MODIFIERS, token) {
            self.out.extend([" ", modifier]);
            has_name = modifier != "TO" && (has_name || keyword(BEFORE_NAME, token).is_some());
            token = self.lexer.token()?;
        }
        if let Some(modifier) = keyword(LAST_MODIFIERS, token) {
            self.out.extend([" ", modifier]);
            token = self.lexer.token()?;
        } else if has_name {
            let mut separator = ' ';
            while let Token::Word(name) | Token::Name(name) = token {
                self.out.push(separator);
                push_name(&mut self.out, name);
                token = self.lexer.token()?;
                if token != Token::Symbol(b'.') {
                    break;
                }
                (separator, token) = ('.', self.lexer.token()?);
            }
        }
        if token != Token::Symbol(b';') {
            self.out.extend([" ", MORE]);
            while self.lexer.token()? != Token::Symbol(b';') {}
        }
        Ok(())
    }

    /// Writes all statements, each once if it is repeated, and returns why it has stopped.
    fn statements(&mut self) -> End {
        let mut previous = 0..0;
        loop {
            let first = match self.lexer.token() {
                Ok(Token::Symbol(b';')) => continue,
                Ok(token) => token,
                Err(end) => return end,
            };
            let is_query = first == Token::Symbol(b'(') || keyword(QUERIES, first).is_some();
            let verb = if is_query { None } else { keyword(COMMANDS, first) };
            if !is_query && verb.is_none() {
                return End::Ambiguous;
            }
            self.out.push_str(if self.out.is_empty() { "" } else { "; " });
            let start = self.out.len();
            self.list = List::new(Role::None, start);
            let written = match verb {
                Some(verb) => self.command(verb),
                None => self.query(first),
            };
            match written {
                Ok(()) | Err(End::Complete) if self.outer.is_empty() => {}
                Ok(()) | Err(End::Complete) => return End::Unclosed,
                Err(end) => return end,
            }
            self.list.end_item(&mut self.out);
            if start > 0 && self.out[previous.clone()] == self.out[start..] {
                self.out.truncate(previous.end);
            } else {
                previous = start..self.out.len();
            }
            self.list = List::new(Role::None, self.out.len());
        }
    }

    /// Ends a shape whose statement goes on. The place of the cut depends on the values, so the
    /// unfinished item of a list is dropped.
    fn cut(&mut self) {
        if let Some(list) = self.outer.iter().chain([&self.list]).find(|list| list.count > 0) {
            self.out.truncate(list.previous.1);
        }
        if !self.out.ends_with(MORE) {
            self.out.extend([" ", MORE]);
        }
    }
}

/// Shortens a shape to the limit, and keeps the start of its `WHERE` clause.
fn shorten(shape: &mut String) {
    if shape.len() <= SHAPE_BYTES_MAX {
        return;
    }
    let word_end = |text: &str, limit: usize| {
        let limit = text.floor_char_boundary(limit);
        text[..limit].rfind(' ').unwrap_or(limit)
    };
    let head = word_end(shape, HEAD_BYTES);
    let clause = shape.find(" WHERE ").or_else(|| shape.find(" where "));
    if let Some(clause) = clause.filter(|clause| *clause > HEAD_BYTES) {
        shape.replace_range(head..clause, " …");
    }
    if shape.len() > SHAPE_BYTES_MAX {
        shape.truncate(word_end(shape, SHAPE_BYTES_MAX - " …".len()));
        shape.push_str(" …");
    }
}

/// Returns only the first word of a shape. In a statement with a syntax error, any other word may
/// be part of a value that was not quoted.
pub(crate) fn verb(shape: &str) -> Text {
    let first = Token::Word(shape.split(|c: char| !c.is_ascii_alphabetic()).next().unwrap_or(""));
    let verb = keyword(QUERIES, first).or_else(|| keyword(COMMANDS, first));
    verb.map_or(UNKNOWN, |verb| Text::from(&*format!("{verb} {MORE}")))
}

/// Returns the shape of some statements. `is_cut` says that the text is only their start.
pub fn shape(text: &[u8], dialect: Dialect, is_cut: bool) -> Text {
    let lexer = Lexer::new(text, dialect);
    let out = String::with_capacity(SHAPE_BYTES_MAX);
    let mut writer = Writer { lexer, out, list: List::new(Role::None, 0), outer: Vec::new() };
    match writer.statements() {
        End::Complete if !is_cut && writer.out.is_empty() => return Text::Fixed("(empty)"),
        End::Complete if !is_cut => {}
        _ if writer.out.is_empty() => return UNKNOWN,
        End::Broken => return verb(&writer.out),
        End::Unclosed if !is_cut => return verb(&writer.out),
        _ => writer.cut(),
    }
    shorten(&mut writer.out);
    Text::from(&*writer.out)
}
