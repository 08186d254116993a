//! The built-in functions of Go templates.

use super::format::{printf, quote};
use super::functions::string;
use super::{Value, exec::OUTPUT_MAX};
use std::cmp::Ordering;

/// Function names with their minimum and maximum argument counts.
pub(crate) const FUNCTIONS: [(&str, usize, usize); 18] = [
    ("call", 1, usize::MAX),
    ("eq", 2, usize::MAX),
    ("ge", 2, 2),
    ("gt", 2, 2),
    ("html", 0, usize::MAX),
    ("index", 1, usize::MAX),
    ("js", 0, usize::MAX),
    ("le", 2, 2),
    ("len", 1, 1),
    ("lt", 2, 2),
    ("ne", 2, 2),
    ("not", 1, 1),
    ("print", 0, usize::MAX),
    ("printf", 1, usize::MAX),
    ("println", 0, usize::MAX),
    ("slice", 1, 4),
    ("urlquery", 0, usize::MAX),
    ("urlqueryescaper", 0, usize::MAX),
];

pub(crate) fn call(name: &str, args: &[Value]) -> Result<Value, String> {
    Ok(match name {
        "eq" => {
            for other in &args[1..] {
                if equals(&args[0], other)? {
                    return Ok(Value::Bool(true));
                }
            }
            Value::Bool(false)
        }
        "ne" => Value::Bool(!equals(&args[0], &args[1])?),
        "lt" => Value::Bool(compare(&args[0], &args[1])? == Some(Ordering::Less)),
        "gt" => Value::Bool(compare(&args[0], &args[1])? == Some(Ordering::Greater)),
        "le" => Value::Bool(matches!(compare(&args[0], &args[1])?, Some(o) if o.is_le())),
        "ge" => Value::Bool(matches!(compare(&args[0], &args[1])?, Some(o) if o.is_ge())),
        "not" => Value::Bool(!args[0].is_truthy()),
        "len" => Value::Int(match &args[0] {
            Value::Text(t) => t.len(),
            Value::Labels(l) => l.len(),
            Value::Map(m) => m.len(),
            Value::List(l) => l.len(),
            other => return Err(format!("len of type {}", other.type_name())),
        } as i64),
        "index" => {
            args[1..].iter().try_fold(args[0].clone(), |container, key| index(&container, key))?
        }
        "slice" => slice(args)?,
        "print" => Value::Text(print(args, false)?),
        "println" => Value::Text(print(args, true)? + "\n"),
        "printf" => {
            let text = printf(string(&args[0])?, &args[1..]);
            Value::Text(check_output_size(text)?)
        }
        "html" => Value::Text(escape(&print(args, false)?, html)?),
        "js" => Value::Text(escape(&print(args, false)?, js)?),
        "urlquery" => Value::Text(crate::escape_query(&print(args, false)?)),
        _ => return Err("call is not supported".into()),
    })
}

fn check_output_size(text: String) -> Result<String, String> {
    if text.len() > OUTPUT_MAX {
        return Err(format!("the template produces more than {OUTPUT_MAX} bytes"));
    }
    Ok(text)
}

/// Joins arguments, with a space between two non-strings. `println` always adds the space.
fn print(args: &[Value], always_space: bool) -> Result<String, String> {
    let mut out = String::new();
    let mut prev_is_text = true;
    for (i, arg) in args.iter().enumerate() {
        let is_text = matches!(arg, Value::Text(_));
        if i > 0 && (always_space || !(is_text || prev_is_text)) {
            out.push(' ');
        }
        match arg {
            Value::Nil => out.push_str("<nil>"),
            other => out.push_str(&other.render()),
        }
        prev_is_text = is_text;
        if out.len() > OUTPUT_MAX {
            return check_output_size(out);
        }
    }
    Ok(out)
}

/// Tests equality. As in Go, comparing numbers of different types is an error, as in `gt $value 5`.
fn equals(a: &Value, b: &Value) -> Result<bool, String> {
    match (a, b) {
        (Value::Bool(a), Value::Bool(b)) => Ok(a == b),
        (Value::Int(a), Value::Int(b)) => Ok(a == b),
        (Value::Float(a), Value::Float(b)) => Ok(a == b),
        (Value::Text(a), Value::Text(b)) => Ok(a == b),
        (Value::Nil, Value::Nil) => Ok(true),
        (Value::Nil, _) | (_, Value::Nil) => Ok(false),
        (a, b) => Err(comparison_error(a, b)),
    }
}

fn comparison_error(a: &Value, b: &Value) -> String {
    let basic =
        |v: &Value| matches!(v, Value::Bool(_) | Value::Int(_) | Value::Float(_) | Value::Text(_));
    if basic(a) && basic(b) {
        "incompatible types for comparison".into()
    } else {
        "invalid type for comparison".into()
    }
}

fn compare(a: &Value, b: &Value) -> Result<Option<Ordering>, String> {
    match (a, b) {
        (Value::Int(a), Value::Int(b)) => Ok(Some(a.cmp(b))),
        (Value::Float(a), Value::Float(b)) => Ok(a.partial_cmp(b)),
        (Value::Text(a), Value::Text(b)) => Ok(Some(a.cmp(b))),
        (a, b) => Err(comparison_error(a, b)),
    }
}

fn index(collection: &Value, key: &Value) -> Result<Value, String> {
    match (collection, key) {
        (Value::Labels(labels), Value::Text(key)) => Ok(Value::Text(labels.get(key).to_owned())),
        (Value::Map(map), Value::Text(key)) => Ok(map.get(key).cloned().unwrap_or(Value::Nil)),
        (Value::List(all), Value::Int(pos)) => {
            let found = usize::try_from(*pos).ok().and_then(|pos| all.get(pos)).cloned();
            found.ok_or_else(|| format!("index out of range: {pos}"))
        }
        (Value::Text(text), Value::Int(pos)) => {
            let found = usize::try_from(*pos).ok().and_then(|pos| text.as_bytes().get(pos));
            found.map(|b| Value::Int(i64::from(*b))).ok_or(format!("index out of range: {pos}"))
        }
        (Value::Nil, _) => Err("index of untyped nil".into()),
        (collection, key) => Err(format!(
            "can't index item of type {} with {}",
            collection.type_name(),
            key.type_name()
        )),
    }
}

fn slice(args: &[Value]) -> Result<Value, String> {
    let length = match &args[0] {
        Value::Text(t) => t.len(),
        Value::List(l) => l.len(),
        other => return Err(format!("can't slice item of type {}", other.type_name())),
    };
    let bound = |pos: usize, default: usize| match args.get(pos) {
        None => Ok(default),
        Some(Value::Int(n)) => usize::try_from(*n)
            .ok()
            .filter(|n| *n <= length)
            .ok_or_else(|| format!("index out of range: {n}")),
        Some(other) => Err(format!("cannot index slice/array with type {}", other.type_name())),
    };
    let from = bound(1, 0)?;
    let to = bound(2, length)?;
    if from > to {
        return Err(format!("invalid slice index: {from} > {to}"));
    }
    match &args[0] {
        Value::Text(t) => {
            let part = t.get(from..to).ok_or("slice index is not on a character boundary")?;
            Ok(Value::Text(part.to_owned()))
        }
        Value::List(items) => Ok(Value::List(items[from..to].to_vec().into())),
        _ => Err("can't slice".into()),
    }
}

/// Replaces each character for which `escape_char` returns an escape.
fn escape(text: &str, escape_char: fn(char) -> Option<String>) -> Result<String, String> {
    let mut out = String::new();
    for c in text.chars() {
        match escape_char(c) {
            Some(replacement) => out.push_str(&replacement),
            None => out.push(c),
        }
    }
    check_output_size(out)
}

fn html(c: char) -> Option<String> {
    let entity = match c {
        '&' => "&amp;",
        '<' => "&lt;",
        '>' => "&gt;",
        '"' => "&#34;",
        '\'' => "&#39;",
        '\0' => "\u{fffd}",
        _ => return None,
    };
    Some(entity.into())
}

fn js(c: char) -> Option<String> {
    match c {
        '\\' | '\'' => Some(format!("\\{c}")),
        '"' => Some(quote("\"")[1..3].to_owned()),
        '<' | '>' | '&' | '=' => Some(format!("\\u{:04X}", c as u32)),
        c if c.is_control() => Some(format!("\\u{:04X}", c as u32)),
        _ => None,
    }
}
