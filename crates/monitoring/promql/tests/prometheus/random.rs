//! Deterministic random queries: some built from the grammar, and some random token sequences,
//! which are mostly invalid. The former omit operations that expose the last bit of a computed
//! value (`%`, `floor`, `count_values`), because that bit depends on the order of additions.

use crate::data::Random;

/// Number of random token sequences.
const TOKENS_COUNT: usize = 2_000;
/// Number of queries built from the grammar.
const COUNT: usize = 1_500;

const SELECTORS: [&str; 16] = [
    "heat",
    "heat_limit",
    "requests_total",
    "requests_total{code=\"200\"}",
    "small",
    "small{odd=\"yes\"}",
    "broken",
    "broken_total",
    "host_info",
    "zone_info",
    "job_weight",
    "share",
    "latency_bucket",
    "odd{mix=\"at_times\",kind!=\"huge\"}",
    "{__name__=~\"heat.*\",zone=\"b\"}",
    "nothing",
];
const TIMES: [&str; 7] = [
    " offset 3m",
    " offset -2m30s",
    " @ 1600001500.013",
    " @ start()",
    " @ end()",
    " @ end() offset 11m",
    " offset 7m @ 1600003000.013",
];
const NUMBERS: [&str; 8] = ["0", "1", "-2.5", "100", "time()", "scalar(job_weight)", "NaN", "1e3"];
const RANGES: [&str; 4] = ["[5m]", "[1m7s]", "[20s]", "[13m]"];
/// No range is a multiple of its step, so no inner window starts at a sample's timestamp.
const SUBQUERIES: [&str; 3] = ["[4m7s:30s]", "[10m1s:1m]", "[2m3s:20s]"];
const LABELS: [&str; 9] = ["job", "code", "zone", "host", "n", "le", "kind", "odd", "instance"];

/// Returns all random queries.
pub fn all() -> Vec<String> {
    let mut random = Random(17);
    let queries: Vec<String> = (0..COUNT).map(|i| vector(&mut random, 1 + i % 4)).collect();
    queries.into_iter().chain((0..TOKENS_COUNT).map(|_| tokens(&mut random))).collect()
}

/// Number of queries that use features newer than 2.42.
const NEWER_COUNT: usize = 1_000;
const LENGTHS: [&str; 7] = [
    "[2m * 2]",
    "[max_of(step(), 3m)]",
    "[range() / 7 + 1m]",
    "[1009ms * 90]",
    "[(5m - 1s) % 2m:7 * 3]",
    "[4m1s:min_of(step() + 10s, 29)]",
    "[min_of(10m, range() + 1m1s):1m / 2]",
];

/// Returns queries that need Prometheus 3.x.
pub fn newer() -> Vec<String> {
    let mut random = Random(23);
    (0..NEWER_COUNT).map(|_| newer_one(&mut random)).collect()
}

fn newer_one(random: &mut Random) -> String {
    let selector = pick(random, &SELECTORS);
    let of = vector(random, 1);
    let time = if random.below(3) == 0 { pick(random, &TIMES) } else { "" };
    match random.below(6) {
        0 => {
            let edges = pick(random, &["anchored", "smoothed"]);
            let function = pick(random, &["rate", "increase", "delta", "changes", "resets"]);
            format!("{function}({selector}{} {edges}{time})", pick(random, &RANGES))
        }
        1 => format!("{}({selector} smoothed{time})", pick(random, &["sum", "-", "info", "count"])),
        2 => {
            let functions = ["first", "mad", "ts_of_first", "ts_of_last", "ts_of_max", "ts_of_min"];
            let function = pick(random, &functions);
            let range = pick(random, &SUBQUERIES);
            format!("{function}_over_time(({of}){range}{time})")
        }
        3 => {
            let function = pick(random, &["count", "sum", "max", "last"]);
            format!("{function}_over_time({selector}{}{time})", pick(random, &LENGTHS))
        }
        4 => {
            let selectors =
                ["", ", {version=~\".+\"}", ", {__name__=~\".+_info\"}", ", {commit=\"\"}"];
            format!("info({of}{})", pick(random, &selectors))
        }
        _ => {
            let matching = format!("{} {}", pick(random, &["on", "ignoring"]), labels(random));
            let group = pick(random, &["", "", " group_left ()", " group_right ()"]);
            let fill = pick(random, &["fill", "fill_left", "fill_right"]);
            let right = vector(random, 1);
            format!("({of} {} {matching}{group} {fill} (7) {right})", operator(random))
        }
    }
}

/// Tokens for random sequences. Excludes syntax that only 3.x accepts: interchanged numbers and
/// durations, and quoted names.
const TOKENS: [&str; 59] = [
    "heat",
    "small",
    "sum",
    "topk",
    "by",
    "without",
    "(",
    ")",
    "(",
    ")",
    "}",
    "[5m]",
    "[2m3s:20s]",
    "[5m:]",
    ",",
    "1",
    "0x1f",
    "+",
    "-",
    "*",
    "/",
    "^",
    "%",
    "==",
    ">",
    ">=",
    "!=",
    "bool",
    "on",
    "ignoring",
    "(zone)",
    "()",
    "group_left",
    "group_right",
    "offset",
    "offset 5m",
    "heat offset -1m",
    "@ 1600001000.013",
    "@ start()",
    "@",
    "start",
    "end",
    "and",
    "or",
    "unless",
    "rate",
    "abs",
    "rate(heat[5m])",
    "(heat)",
    "{zone=\"a\"}",
    "{zone",
    "=",
    "=~",
    "!~",
    "\"a\"}",
    "inf",
    "NaN",
    "atan2",
    "time()",
];

/// Generates a random token sequence. Both sides reject most of them.
fn tokens(random: &mut Random) -> String {
    let count = 1 + random.below(7);
    let words: Vec<&str> = (0..count).map(|_| pick(random, &TOKENS)).collect();
    words.join(" ")
}

fn pick<'a>(random: &mut Random, from: &[&'a str]) -> &'a str {
    from[random.below(from.len() as u64) as usize]
}

fn labels(random: &mut Random) -> String {
    let count = random.below(3);
    let names: Vec<&str> = (0..count).map(|_| pick(random, &LABELS)).collect();
    format!("({})", names.join(", "))
}

/// Generates an instant vector expression.
fn vector(random: &mut Random, depth: usize) -> String {
    if depth == 0 {
        let time = if random.below(4) == 0 { pick(random, &TIMES) } else { "" };
        return format!("{}{time}", pick(random, &SELECTORS));
    }
    match random.below(10) {
        0 | 1 => aggregate(random, depth),
        2 => {
            let functions = ["abs", "sgn", "exp", "sqrt", "-", "deg", "sort", "rad", "atan"];
            format!("{}({})", pick(random, &functions), vector(random, depth - 1))
        }
        3 | 4 => window(random, depth),
        5 | 6 => {
            let bound = pick(random, &NUMBERS);
            let op = operator(random);
            let left = vector(random, depth - 1);
            let right = bound.to_owned();
            let (left, right) = if random.below(3) == 0 { (right, left) } else { (left, right) };
            format!("({left} {op} {right})")
        }
        _ => binary(random, depth),
    }
}

fn operator(random: &mut Random) -> &'static str {
    let operators = ["+", "-", "*", "/", ">", "<", ">=", "!=", "> bool", "<= bool", "== bool"];
    pick(random, &operators)
}

fn aggregate(random: &mut Random, depth: usize) -> String {
    let aggregations = ["sum", "avg", "min", "max", "count", "group", "quantile"];
    let op = pick(random, &aggregations);
    let grouping = pick(random, &["", "by", "without"]);
    let grouping =
        if grouping.is_empty() { String::new() } else { format!(" {grouping} {}", labels(random)) };
    let param = if op == "quantile" { "0.3, " } else { "" };
    let inner = vector(random, depth - 1);
    format!("{op}{grouping} ({param}{inner})")
}

fn window(random: &mut Random, depth: usize) -> String {
    let functions = ["avg", "min", "max", "sum", "count", "last", "present", "absent"];
    let function = match random.below(4) {
        0 => pick(random, &["delta", "idelta", "irate", "changes", "resets"]).to_owned(),
        _ => format!("{}_over_time", pick(random, &functions)),
    };
    let (inner, range) = match random.below(3) {
        0 => (format!("({})", vector(random, depth - 1)), pick(random, &SUBQUERIES)),
        _ => (pick(random, &SELECTORS).to_owned(), pick(random, &RANGES)),
    };
    let time = if random.below(4) == 0 { pick(random, &TIMES) } else { "" };
    format!("{function}({inner}{range}{time})")
}

fn binary(random: &mut Random, depth: usize) -> String {
    let sets = random.below(3) == 0;
    let op = if sets { pick(random, &["and", "or", "unless"]) } else { operator(random) };
    let mut matching = match random.below(3) {
        0 => String::new(),
        1 => format!("on {}", labels(random)),
        _ => format!("ignoring {}", labels(random)),
    };
    if !sets && !matching.is_empty() && random.below(2) == 0 {
        let group = pick(random, &["group_left", "group_right"]);
        matching += &format!(" {group} {}", labels(random));
    }
    let left = vector(random, depth - 1);
    let right = vector(random, depth - 1);
    format!("({left} {op} {matching} {right})")
}
