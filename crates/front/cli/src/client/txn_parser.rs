//! Parser for the input of `etcdctl txn`: comparisons, success operations and failure operations,
//! each section ending with a blank line.

use super::key_range;
use super::leases::parse_id;
use crate::CliResult;
use bytes::Bytes;
use clap::Parser;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use synod_api_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use synod_api_proto::etcdserverpb::request_op::Request;

/// One operation, with etcdctl's flags.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
enum OperationLine {
    Put {
        key: OsString,
        #[arg(required_unless_present = "ignore_value")]
        value: Option<OsString>,
        #[arg(long)]
        lease: Option<String>,
        #[arg(long, conflicts_with = "value")]
        ignore_value: bool,
        #[arg(long)]
        ignore_lease: bool,
    },
    Get {
        #[command(flatten)]
        keys: KeyRangeArgs,
        #[arg(long, default_value_t = 0)]
        limit: i64,
        #[arg(long, default_value_t = 0)]
        rev: i64,
        #[arg(long)]
        keys_only: bool,
        #[arg(long, default_value = "")]
        order: String,
        #[arg(long, default_value = "")]
        sort_by: String,
    },
    Del {
        #[command(flatten)]
        keys: KeyRangeArgs,
    },
}

#[derive(clap::Args)]
struct KeyRangeArgs {
    key: OsString,
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    end: Option<OsString>,
    #[arg(long, conflicts_with = "from_key")]
    prefix: bool,
    #[arg(long)]
    from_key: bool,
}

impl KeyRangeArgs {
    /// Returns the start key and range end.
    fn bounds(self) -> (Bytes, Bytes) {
        let key = self.key.into_vec();
        let end = if self.from_key { Some(vec![0]) } else { self.end.map(OsString::into_vec) };
        // All keys follow the empty one, and have it as their prefix.
        key_range(&key, self.prefix || self.from_key && key.is_empty(), end.as_deref())
    }
}

/// The signs of a comparison.
pub(super) const SIGNS: [(&str, CompareResult); 4] = [
    ("!=", CompareResult::NotEqual),
    ("=", CompareResult::Equal),
    (">", CompareResult::Greater),
    ("<", CompareResult::Less),
];

pub(super) fn comparison(key: Vec<u8>, result: CompareResult, operand: TargetUnion) -> pb::Compare {
    let target = match operand {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Lease(_) => CompareTarget::Lease,
        TargetUnion::Value(_) => CompareTarget::Value,
    };
    let result = result.into();
    let target = target.into();
    let key = key.into();
    pb::Compare { result, target, key, target_union: Some(operand), ..Default::default() }
}

/// Parses a complete transaction.
pub(super) fn parse_txn(text: &str) -> CliResult<pb::TxnRequest> {
    let mut lines = text.lines().map(str::trim);
    let mut section = |section_name: &str| {
        let mut section_lines = Vec::new();
        loop {
            match lines.next() {
                Some("") => return Ok(section_lines),
                Some(line) => section_lines.push(line),
                // The input may have been truncated.
                None => {
                    return Err(format!(
                        "unexpected end of input in the {section_name}: end each section with a blank line"
                    ));
                }
            }
        }
    };
    let conditions = section("comparisons")?;
    let success = section("success operations")?;
    let failure = section("failure operations")?;
    if let Some(extra_line) = lines.find(|line| !line.is_empty()) {
        return Err(format!("unexpected text after the end of the transaction: {extra_line:?}"));
    }
    let operations =
        |lines: Vec<&str>| lines.into_iter().map(parse_operation).collect::<CliResult<_>>();
    Ok(pb::TxnRequest {
        compare: conditions.into_iter().map(parse_comparison).collect::<CliResult<_>>()?,
        success: operations(success)?,
        failure: operations(failure)?,
    })
}

/// Parses a comparison such as `mod("KEY") > "7"`.
fn parse_comparison(line: &str) -> CliResult<pb::Compare> {
    let invalid_comparison =
        || format!("{line:?} is not a comparison such as mod(\"KEY\") = \"0\"");
    let (target, rest) = line.split_once('(').ok_or_else(invalid_comparison)?;
    let (key, rest) = parse_quoted(rest).ok_or_else(invalid_comparison)?;
    let rest = rest.trim_start().strip_prefix(')').ok_or_else(invalid_comparison)?;
    let (sign, value) =
        rest.trim_start().split_once(char::is_whitespace).ok_or_else(invalid_comparison)?;
    let (value, rest) = parse_quoted(value.trim_start()).ok_or_else(invalid_comparison)?;
    if !rest.trim().is_empty() {
        return Err(invalid_comparison());
    }
    let (_, result) = SIGNS.into_iter().find(|one| one.0 == sign).ok_or_else(invalid_comparison)?;
    let value_text = || std::str::from_utf8(&value).map_err(|_| invalid_comparison());
    let number = || value_text()?.parse::<i64>().map_err(|_| invalid_comparison());
    let operand = match target.trim() {
        "ver" | "version" => TargetUnion::Version(number()?),
        "c" | "create" => TargetUnion::CreateRevision(number()?),
        "m" | "mod" => TargetUnion::ModRevision(number()?),
        "lease" => TargetUnion::Lease(parse_id(value_text()?)?),
        "val" | "value" => TargetUnion::Value(value.into()),
        _ => return Err(invalid_comparison()),
    };
    Ok(comparison(key, result, operand))
}

fn parse_operation(line: &str) -> CliResult<pb::RequestOp> {
    let parsed = OperationLine::try_parse_from(split_args(line)?).map_err(|e| {
        let reason = e.to_string();
        let reason = reason.lines().next().unwrap_or_default().trim_start_matches("error: ");
        format!("{line:?} is not a valid transaction operation: {reason}")
    })?;
    let request = match parsed {
        OperationLine::Put { key, value, lease, ignore_value, ignore_lease } => {
            Request::RequestPut(pb::PutRequest {
                key: key.into_vec().into(),
                value: value.map(OsString::into_vec).unwrap_or_default().into(),
                lease: lease.as_deref().map_or(Ok(0), parse_id)?,
                ignore_value,
                ignore_lease,
                ..Default::default()
            })
        }
        OperationLine::Get { keys, limit, rev, keys_only, order, sort_by } => {
            let invalid_sort = |problem: &str| format!("{line:?}: {problem:?} is not a sort order");
            let order = match &*order.to_ascii_uppercase() {
                // `--sort-by` alone implies ascending order.
                "" if !sort_by.is_empty() => SortOrder::Ascend,
                "" => SortOrder::None,
                "ASCEND" => SortOrder::Ascend,
                "DESCEND" => SortOrder::Descend,
                _ => return Err(invalid_sort(&order)),
            };
            let target = match &*sort_by.to_ascii_uppercase() {
                "" | "KEY" => SortTarget::Key,
                "VERSION" => SortTarget::Version,
                "CREATE" => SortTarget::Create,
                "MODIFY" => SortTarget::Mod,
                "VALUE" => SortTarget::Value,
                _ => return Err(invalid_sort(&sort_by)),
            };
            let (key, range_end) = keys.bounds();
            Request::RequestRange(pb::RangeRequest {
                key,
                range_end,
                limit,
                revision: rev,
                keys_only,
                sort_order: order.into(),
                sort_target: target.into(),
                ..Default::default()
            })
        }
        OperationLine::Del { keys } => {
            let (key, range_end) = keys.bounds();
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
        }
    };
    Ok(pb::RequestOp { request: Some(request) })
}

/// Splits a line into arguments: bare, single-quoted, or double-quoted with escapes.
fn split_args(line: &str) -> CliResult<Vec<OsString>> {
    let mut words = Vec::new();
    let mut rest = line.trim();
    while let Some(first) = rest.chars().next() {
        let quote_error = || format!("{line:?}: unclosed quote or unknown escape sequence");
        let (word, left) = match first {
            '\'' => {
                let (word, left) = rest[1..].split_once('\'').ok_or_else(quote_error)?;
                (word.as_bytes().to_vec(), left)
            }
            '"' => parse_quoted(rest).ok_or_else(quote_error)?,
            _ => {
                let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
                (rest.as_bytes()[..end].to_vec(), &rest[end..])
            }
        };
        words.push(OsString::from_vec(word));
        rest = left.trim_start();
    }
    Ok(words)
}

/// Parses a leading Go string literal, and returns its bytes and the remaining text.
fn parse_quoted(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        return raw.split_once('`').map(|(raw, rest)| (raw.as_bytes().to_vec(), rest));
    }
    let mut rest = text.strip_prefix('"')?;
    let mut bytes = Vec::new();
    loop {
        let next = rest.chars().next()?;
        rest = &rest[next.len_utf8()..];
        match next {
            '"' => return Some((bytes, rest)),
            '\\' => rest = decode_escape(rest, &mut bytes)?,
            other => bytes.extend(other.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
}

/// Decodes the escape sequence after a backslash, and returns the remaining text.
fn decode_escape<'a>(text: &'a str, out: &mut Vec<u8>) -> Option<&'a str> {
    let number = |from: usize, digits: usize, base: u32| {
        let digits = text.get(from..from + digits)?;
        let all_digits = digits.chars().all(|c| c.is_digit(base));
        u32::from_str_radix(digits, base).ok().filter(|_| all_digits)
    };
    let (byte, length) = match text.chars().next()? {
        'a' => (7, 1),
        'b' => (8, 1),
        't' => (b'\t', 1),
        'n' => (b'\n', 1),
        'v' => (11, 1),
        'f' => (12, 1),
        'r' => (b'\r', 1),
        same @ ('\\' | '"') => (same as u8, 1),
        'x' => (u8::try_from(number(1, 2, 16)?).ok()?, 3),
        '0'..='7' => (u8::try_from(number(0, 3, 8)?).ok()?, 3),
        long @ ('u' | 'U') => {
            let digits = if long == 'u' { 4 } else { 8 };
            let character = char::from_u32(number(1, digits, 16)?)?;
            out.extend(character.encode_utf8(&mut [0; 4]).bytes());
            return text.get(1 + digits..);
        }
        _ => return None,
    };
    out.push(byte);
    text.get(length..)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &[u8], value: &[u8]) -> Option<Request> {
        let key = key.to_vec().into();
        let value = value.to_vec().into();
        Some(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }))
    }

    #[test]
    fn parses_three_sections_separated_by_blank_lines() {
        let text = "mod(\"k\") > \"7\"\r\n  val(\"a b\") = \"x\\\"\\x01\\u00e4\"\n\n\
                    put k \"a b\"\nput 'x y' `z\n\nput --lease=1f k -- -v\n\n";
        let read = parse_txn(text).unwrap();
        assert_eq!(read.compare.len(), 2);
        assert_eq!(read.compare[0].target_union, Some(TargetUnion::ModRevision(7)));
        let value = TargetUnion::Value(b"x\"\x01\xc3\xa4".to_vec().into());
        assert_eq!(
            (&*read.compare[1].key, &read.compare[1].target_union),
            (&b"a b"[..], &Some(value))
        );
        assert_eq!(read.success[0].request, put(b"k", b"a b"));
        assert_eq!(read.success[1].request, put(b"x y", b"`z"));
        let Some(Request::RequestPut(put)) = &read.failure[0].request else { panic!("{read:?}") };
        assert_eq!((&put.value[..], put.lease), (&b"-v"[..], 0x1f));
    }

    #[test]
    fn parses_key_range_arguments() {
        for (line, key, end) in [
            ("del k", &b"k"[..], &b""[..]),
            ("del a c", b"a", b"c"),
            ("get a --prefix", b"a", b"b"),
            ("get \"\" --prefix", b"\0", b"\0"),
            ("get a --from-key --limit=3 --order=DESCEND --sort-by=modify", b"a", b"\0"),
        ] {
            let (found, range_end) = match parse_operation(line).expect(line).request {
                Some(Request::RequestRange(get)) => (get.key, get.range_end),
                Some(Request::RequestDeleteRange(del)) => (del.key, del.range_end),
                other => panic!("{other:?}"),
            };
            assert_eq!((&found[..], &range_end[..]), (key, end), "{line}");
        }
    }

    #[test]
    fn parse_errors_name_the_problem() {
        for (text, message) in [
            ("", "end of input in the comparisons"),
            ("mod(\"k\") = \"0\"\n\nput k v\n", "in the success operations"),
            ("\nput k v\n\nput k w", "in the failure operations"),
            ("mod(k) = \"0\"\n\n\n\n", "is not a comparison"),
            ("mod(\"k\") >= \"0\"\n\n\n\n", "is not a comparison"),
            ("mod(\"k\") = \"x\"\n\n\n\n", "is not a comparison"),
            ("\nwatch k\n\n\n", "is not a valid transaction operation"),
            ("\nput k\n\n\n", "is not a valid transaction operation"),
            ("\nget k --colour\n\n\n", "--colour"),
            ("\nput k 'v\n\n\n", "unclosed quote"),
            ("\nput k v\n\n\n\nput k w\n", "after the end of the transaction"),
        ] {
            let refused = parse_txn(text).expect_err(text);
            assert!(refused.contains(message), "{text:?}: {refused}");
        }
    }
}
