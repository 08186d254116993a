//! Tests duration expressions against their documentation.

use super::{Limits, QueryRange, eval_instant, evaluate, memory};
use crate::parse;

#[test]
fn duration_expressions_are_evaluated() {
    let m = memory(&["a | 1 2 3 4 5 6 7 8 9 10"]);
    let assert_same = |query: &str, plain: &str| {
        assert_eq!(eval_instant(&m, 90, query), eval_instant(&m, 90, plain), "{query}");
        assert!(!eval_instant(&m, 90, query).is_empty(), "{query}");
    };
    assert_same("count_over_time(a[10s * 3])", "count_over_time(a[30s])");
    assert_same("count_over_time(a[(5+2) * 10s])", "count_over_time(a[70s])");
    assert_same("count_over_time(a[1m / 2 + 10s])", "count_over_time(a[40s])");
    assert_same("count_over_time(a[100s % 60])", "count_over_time(a[40s])");
    assert_same("count_over_time(a[2 ^ 3 ^ 1 * 10])", "count_over_time(a[80s])");
    assert_same("count_over_time(a[-10s + 1m])", "count_over_time(a[50s])");
    assert_same("count_over_time(a[min(1m, 20s) + max(0, 10)])", "count_over_time(a[30s])");
    assert_same("count_over_time(a[1m * 1:5s * 2])", "count_over_time(a[1m:10s])");
    assert_same("a offset (1m / 2)", "a offset 30s");
    assert_same("a @ 40 offset -(5s * 4)", "a @ 40 offset -20s");
    // Without parentheses the offset is the first duration.
    assert_same("a offset 10s * 2", "(a offset 10s) * 2");
    // In an instant query, `step()` and `range()` are 0.
    assert_same("a offset step()", "a");
    assert_same("count_over_time(a[range() + 20s])", "count_over_time(a[20s])");
    let node = parse("count_over_time(a[max(step() * 2, 5s)]) + sum_over_time(a[range()] @ end())");
    let query = QueryRange { start: 30_000, end: 60_000, step: 10_000 };
    let answer = evaluate(&node.unwrap(), query, &m, Limits::default());
    let super::QueryValue::Vector(series) = answer.unwrap() else { panic!("no series") };
    let values: Vec<f64> = series[0].samples.iter().map(|s| s.value).collect();
    // Two samples in 20 s, plus the sum of the last 30 s at the end: 5 + 6 + 7.
    assert_eq!(values, [20.0; 4]);
    let node = parse("vector(end() - start() - range() + step())").unwrap();
    let answer = evaluate(&node, query, &m, Limits::default());
    let super::QueryValue::Vector(series) = answer.unwrap() else { panic!("no series") };
    assert!(series[0].samples.len() == 4 && series[0].samples.iter().all(|s| s.value == 10.0));
    assert_eq!(eval_instant(&m, 90, "vector(start() + end() + step() + range())"), ["{} 180"]);
    for (query, expected) in [
        ("a[step()]", "duration must be greater than 0"),
        ("a[range() - 1s]", "duration must be greater than 0"),
        ("a[5s / step()]", "division by zero"),
        ("a[5s % range()]", "modulo by zero"),
        ("a offset ((1 + range()) * 9y * 9y)", "duration out of range"),
    ] {
        let node = parse(query).expect(query);
        let failed = evaluate(&node, QueryRange::instant(90_000), &m, Limits::default());
        let message = failed.expect_err(query).to_string();
        assert!(message.contains(expected), "{query}: {message}");
    }
}

#[test]
fn invalid_constant_durations_fail_at_parse_time() {
    for (query, expected) in [
        ("a[1m - 1m]", "duration must be greater than 0"),
        ("a[1m / 0]", "division by zero"),
        ("a[5m *]", "expected duration"),
        ("a[b]", "expected duration"),
        ("a[(5m]", "expected"),
        ("a[min(5m)]", "expected"),
        ("a[step]", "expected"),
        ("a[100y * 100y]", "duration out of range"),
        ("a offset offset", "expected duration"),
    ] {
        let message = parse(query).expect_err(query).to_string();
        assert!(message.contains(expected), "{query}: {message}");
    }
    let long_query = format!("a[{}1]", "1+".repeat(300));
    assert!(parse(&long_query).expect_err("too many").to_string().contains("more than"));
    let nested_query = format!("a[{}1{}]", "(".repeat(300), ")".repeat(300));
    assert!(parse(&nested_query).expect_err("too deep").to_string().contains("nests deeper"));
    for (query, printed) in [
        ("a[5m*2]", "a[5m * 2]"),
        (
            "a[(step()+5)^2:range()/3] offset -min(1m,-5s)",
            "a[(step() + 5) ^ 2:range() / 3] offset -min_of(1m, -5s)",
        ),
        ("a offset (5m)", "a offset (5m)"),
    ] {
        assert_eq!(parse(query).expect(query).to_string(), printed);
        assert_eq!(parse(printed).expect(printed).to_string(), printed);
    }
}
