//! The `parse_query` endpoint: serialises an expression as the JSON syntax tree that Prometheus 3
//! UIs display and edit.

use serde_json::{Value, json};
use synod_promql::ast::{
    AtModifier, Cardinality, Expr, RangeModifier, Selector, TimeModifiers, VectorMatching,
};
use synod_promql::{Matcher, NAME, Node, ValueType};

/// Converts `node`, which was parsed from `query`, to JSON.
pub(crate) fn to_json(node: &Node, query: &str) -> Value {
    let child = |node: &Node| to_json(node, query);
    match &node.expr {
        Expr::Number(n) => {
            json!({ "type": "numberLiteral", "val": crate::api::json::format_float(*n) })
        }
        Expr::Text(text) => json!({ "type": "stringLiteral", "val": text }),
        Expr::Paren(inner) => json!({ "type": "parenExpr", "expr": child(inner) }),
        Expr::Minus(inner) => json!({ "type": "unaryExpr", "op": "-", "expr": child(inner) }),
        Expr::Plus(inner) => json!({ "type": "unaryExpr", "op": "+", "expr": child(inner) }),
        Expr::Vector(selector) => selector_json("vectorSelector", selector, node, query),
        Expr::Matrix { selector, range, .. } => {
            let mut tree = selector_json("matrixSelector", selector, node, query);
            tree["range"] = json!(range);
            tree
        }
        Expr::Subquery { inner, range, step, time, .. } => {
            let mut tree = node_with_time("subquery", time);
            tree["expr"] = child(inner);
            tree["range"] = json!(range);
            tree["step"] = json!(step.unwrap_or(0));
            tree
        }
        Expr::Call { function, args } => {
            let arg_types: Vec<&str> =
                function.arg_types.iter().map(|kind| type_name(*kind)).collect();
            // -1 means that the last argument may repeat.
            let optional = if function.variadic { -1 } else { function.optional as i64 };
            json!({
                "type": "call",
                "func": {
                    "name": function.name,
                    "argTypes": arg_types,
                    "variadic": optional,
                    "returnType": type_name(function.return_type),
                },
                "args": args.iter().map(child).collect::<Vec<_>>(),
            })
        }
        Expr::Aggregate { op, param, inner, grouping } => json!({
            "type": "aggregation",
            "op": op.name(),
            "expr": child(inner),
            "param": param.as_deref().map(child),
            "grouping": grouping.labels,
            "without": grouping.without,
        }),
        Expr::Binary { op, left, right, returns_bool, matching } => {
            let both_vectors =
                left.kind() == ValueType::Vector && right.kind() == ValueType::Vector;
            json!({
                "type": "binaryExpr",
                "op": op.symbol(),
                "lhs": child(left),
                "rhs": child(right),
                "matching": both_vectors.then(|| matching_json(matching, op.is_set_op())),
                "bool": returns_bool,
            })
        }
    }
}

/// Converts a selector. A metric name written before the braces becomes the `name` field and also
/// the last matcher.
fn selector_json(kind: &str, selector: &Selector, node: &Node, query: &str) -> Value {
    let has_metric_name = !query.get(node.span.start..).unwrap_or_default().starts_with('{');
    let (name, rest) = match selector.matchers.split_first() {
        Some((name, rest)) if has_metric_name => (Some(name), rest),
        _ => (None, &*selector.matchers),
    };
    let matcher = |m: &Matcher| json!({ "name": m.name, "value": m.value, "type": m.op() });
    let mut tree = node_with_time(kind, &selector.time);
    debug_assert!(name.is_none_or(|m| m.name == NAME), "{query}");
    tree["name"] = json!(name.map_or("", |m| &m.value));
    tree["anchored"] = json!(selector.modifier == RangeModifier::Anchored);
    tree["smoothed"] = json!(selector.modifier == RangeModifier::Smoothed);
    tree["matchers"] = rest.iter().chain(name).map(matcher).collect();
    tree
}

/// Creates a node with the `offset` and `@` modifiers.
fn node_with_time(kind: &str, time: &TimeModifiers) -> Value {
    let (timestamp, edge) = match time.at {
        None => (None, None),
        Some(AtModifier::Time(ms)) => (Some(ms), None),
        Some(AtModifier::Start) => (None, Some("start")),
        Some(AtModifier::End) => (None, Some("end")),
    };
    json!({ "type": kind, "offset": time.offset, "timestamp": timestamp, "startOrEnd": edge })
}

fn matching_json(matching: &VectorMatching, is_set_op: bool) -> Value {
    let card = match matching.cardinality {
        _ if is_set_op => "many-to-many",
        Cardinality::OneToOne => "one-to-one",
        Cardinality::ManyToOne => "many-to-one",
        Cardinality::OneToMany => "one-to-many",
    };
    json!({
        "card": card,
        "labels": matching.labels,
        "on": matching.on,
        "include": matching.include,
        "fillValues": { "lhs": matching.fill_left, "rhs": matching.fill_right },
    })
}

fn type_name(kind: ValueType) -> &'static str {
    match kind {
        ValueType::Scalar => "scalar",
        ValueType::Text => "string",
        ValueType::Vector => "vector",
        ValueType::Matrix => "matrix",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::parse;

    fn tree(query: &str) -> Value {
        to_json(&parse(query).expect(query), query)
    }

    fn up_selector() -> Value {
        json!({
            "type": "vectorSelector", "name": "up", "offset": 0, "timestamp": null,
            "anchored": false, "smoothed": false,
            "startOrEnd": null, "matchers": [{ "name": "__name__", "type": "=", "value": "up" }],
        })
    }

    #[test]
    fn literals_and_signs() {
        for (query, val) in [
            ("1.50", "1.5"),
            ("-Inf", "-Inf"),
            ("NaN", "NaN"),
            ("5m", "300"),
            ("1e21", "1000000000000000000000"),
        ] {
            assert_eq!(tree(query), json!({ "type": "numberLiteral", "val": val }), "{query}");
        }
        assert_eq!(tree("\"a\\\"\""), json!({ "type": "stringLiteral", "val": "a\"" }));
        assert_eq!(tree("(up)"), json!({ "type": "parenExpr", "expr": up_selector() }));
        assert_eq!(tree("-up"), json!({ "type": "unaryExpr", "op": "-", "expr": up_selector() }));
        assert_eq!(tree("+ up"), json!({ "type": "unaryExpr", "op": "+", "expr": up_selector() }));
    }

    #[test]
    fn selectors() {
        let matcher = |name: &str, kind: &str, value: &str| json!({ "name": name, "type": kind, "value": value });
        let name = matcher("__name__", "=", "up");
        assert_eq!(
            tree("up{a=\"1\",b!~\"x|y\"}[5m] smoothed @ 1.5 offset -1m"),
            json!({
                "type": "matrixSelector", "name": "up", "range": 300_000, "offset": -60_000,
                "timestamp": 1_500, "startOrEnd": null, "anchored": false, "smoothed": true,
                "matchers": [matcher("a", "=", "1"), matcher("b", "!~", "x|y"), name],
            })
        );
        for query in ["{__name__=\"up\"} @ end()", "{\"up\"} @ end()"] {
            assert_eq!(
                tree(query),
                json!({
                    "type": "vectorSelector", "name": "", "offset": 0, "timestamp": null,
                    "startOrEnd": "end", "matchers": [name], "anchored": false, "smoothed": false,
                }),
                "{query}"
            );
        }
        assert_eq!(
            tree("up[1h:] @ start() offset 1m"),
            json!({
                "type": "subquery", "expr": up_selector(), "range": 3_600_000, "step": 0, "offset": 60_000,
                "timestamp": null, "startOrEnd": "start",
            })
        );
        assert_eq!(tree("up[1h:30s]")["step"], 30_000);
    }

    #[test]
    fn calls_and_aggregations() {
        let func = |name: &str, arg_types: &[&str], variadic: i64, gives: &str| json!({ "name": name, "argTypes": arg_types, "variadic": variadic, "returnType": gives });
        assert_eq!(
            tree("round(up)"),
            json!({ "type": "call", "func": func("round", &["vector", "scalar"], 1, "vector"), "args": [up_selector()] })
        );
        assert_eq!(
            tree("time()"),
            json!({ "type": "call", "func": func("time", &[], 0, "scalar"), "args": [] })
        );
        let join = tree("label_join(up, \"a\", \"-\", \"b\", \"c\")");
        let arg_types = ["vector", "string", "string", "string"];
        assert_eq!(join["func"], func("label_join", &arg_types, -1, "vector"));
        assert_eq!(join["args"].as_array().map(Vec::len), Some(5));
        assert_eq!(tree("rate(up[1m])")["func"]["argTypes"], json!(["matrix"]));
        assert_eq!(
            tree("topk without (a, b) (3, up)"),
            json!({
                "type": "aggregation", "op": "topk", "expr": up_selector(), "grouping": ["a", "b"],
                "without": true, "param": { "type": "numberLiteral", "val": "3" },
            })
        );
        let sum = tree("sum(up)");
        assert_eq!((&sum["param"], &sum["grouping"]), (&Value::Null, &json!([])));
        assert_eq!(sum["without"], false);
    }

    #[test]
    fn operators() {
        assert_eq!(
            tree("up == bool on (a) group_left (b) fill_left (3) up"),
            json!({
                "type": "binaryExpr", "op": "==", "lhs": up_selector(), "rhs": up_selector(), "bool": true,
                "matching": {
                    "card": "many-to-one", "labels": ["a"], "on": true, "include": ["b"],
                    "fillValues": { "lhs": 3.0, "rhs": null },
                },
            })
        );
        let matching = |query: &str| tree(query)["matching"].clone();
        let fill = json!({ "lhs": null, "rhs": null });
        let card = |card: &str| json!({ "card": card, "labels": [], "on": false, "include": [], "fillValues": fill });
        assert_eq!(matching("up + up"), card("one-to-one"));
        assert_eq!(matching("up unless up"), card("many-to-many"));
        assert_eq!(matching("up / ignoring () group_right up"), card("one-to-many"));
        assert_eq!(matching("up * 2"), Value::Null);
        assert_eq!(tree("1 atan2 2")["op"], "atan2");
    }
}
