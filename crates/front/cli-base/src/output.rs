//! Prints a result in the format that `--output` selects.

use crate::connect::ConnectArgs;
use crate::{printable, scoped, table};
use serde_json::Value;
use std::fmt::Display;

impl ConnectArgs {
    /// Prints a result as JSON, or as one line of text with its control characters escaped.
    pub fn print(&self, json: impl Display, text: impl Display) {
        self.print_raw(json, printable(&text.to_string()));
    }

    /// Like [`ConnectArgs::print`], for text that must not be escaped, or has been.
    pub fn print_raw(&self, json: impl Display, text: impl Display) {
        if self.is_json() { println!("{json}") } else { println!("{text}") }
    }

    /// Like [`ConnectArgs::print`], for any number of lines of text.
    pub fn print_lines(&self, json: impl Display, lines: impl IntoIterator<Item = String>) {
        match self.is_json() {
            true => println!("{json}"),
            false => lines.into_iter().for_each(|text| println!("{}", printable(&text))),
        }
    }

    /// Says why a list is empty, unless the output is JSON.
    pub fn print_hint(&self, text: &str) {
        if !self.is_json() {
            println!("{}", scoped(text));
        }
    }

    /// Prints one line of JSON for each item, or a table.
    pub fn print_list<T, const N: usize>(
        &self,
        items: impl IntoIterator<Item = T>,
        json: impl Fn(T) -> Value,
        headings: [&str; N],
        row: impl Fn(T) -> [String; N],
    ) {
        match self.is_json() {
            true => items.into_iter().for_each(|item| println!("{}", json(item))),
            false => table::print(headings, items.into_iter().map(row)),
        }
    }
}
