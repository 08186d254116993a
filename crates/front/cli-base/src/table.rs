//! Table layout and word wrapping for terminal output.

use crate::printable;
use std::borrow::Borrow;
use std::io::IsTerminal;

/// Default width when the terminal's is unknown.
const DEFAULT_WIDTH: usize = 100;

/// Returns the terminal's width in columns.
pub fn width() -> usize {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok();
    size.map(|s| usize::from(s.ws_col)).filter(|w| *w >= 40).unwrap_or(DEFAULT_WIDTH)
}

/// Returns the number of usable terminal rows.
pub fn height() -> usize {
    let size = rustix::termios::tcgetwinsize(std::io::stdout()).ok();
    size.map(|s| usize::from(s.ws_row)).filter(|rows| *rows > 1).map_or(usize::MAX, |rows| rows - 1)
}

/// Prints a table. Headings are printed only to a terminal, so scripts get just the rows.
pub fn print<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = impl Borrow<[String; N]>>,
) {
    let headings = std::io::stdout().is_terminal().then_some(headings);
    let rows = Vec::from_iter(rows.into_iter().map(|row| row.borrow().clone()));
    lines(headings, &rows).iter().for_each(|line| println!("{line}"));
}

/// Formats each row as exactly one line, escaping the cells.
pub fn lines<const N: usize>(headings: Option<[&str; N]>, rows: &[[String; N]]) -> Vec<String> {
    if rows.is_empty() {
        return Vec::new();
    }
    let headings = headings.map(|row| row.map(str::to_owned));
    let table_rows: Vec<[String; N]> = headings
        .iter()
        .chain(rows)
        .map(|row| std::array::from_fn(|i| printable(&row[i])))
        .collect();
    let widths: [usize; N] = std::array::from_fn(|i| {
        table_rows.iter().map(|row| row[i].chars().count()).max().unwrap_or(0)
    });
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}  "));
        cells.collect::<String>().trim_end().to_owned()
    };
    table_rows.iter().map(line).collect()
}

/// Word-wraps text to `width`, indenting all lines but the first.
pub fn wrap(text: &str, width: usize, indent: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let line = lines.last_mut().expect("lines starts with one element");
        if line.trim().is_empty() || line.chars().count() + 1 + word.chars().count() <= width {
            if !line.trim().is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        } else {
            lines.push(format!("{:indent$}{word}", ""));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn column_widths_fit_their_content() {
        let rows = [["a", "b\nc"], ["long", ""]].map(|row| row.map(str::to_owned));
        assert_eq!(lines(None, &rows), ["a     b\\nc", "long"]);
        assert_eq!(lines(Some(["ID", "WHAT"]), &rows), ["ID    WHAT", "a     b\\nc", "long"]);
        assert_eq!(lines(Some(["ID"]), &[]), [""; 0]);
    }

    #[test]
    fn wrapping_never_splits_a_word() {
        assert_eq!(wrap("revision 1000016971 of n1", 20, 2), ["revision 1000016971", "  of n1"]);
        assert_eq!(wrap("short", 20, 2), ["short"]);
        assert_eq!(wrap("1000016971", 4, 2), ["1000016971"]);
    }
}
