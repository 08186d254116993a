use synod_call_parser::{Call, Outcome, SHAPES_MAX, StatementTable, Text};

const PERIOD_US: u64 = 10_000_000;

fn call(shape: &str, error: Option<&str>) -> Call {
    let outcome = Outcome::Timed { status: 200, latency_us: 500 };
    Call { protocol: "mysql", outcome, statement: Some(shape.into()), error: error.map(Text::from) }
}

#[test]
fn shape_in_use_replaces_one_of_a_finished_migration() {
    let mut table = StatementTable::default();
    (0..2 * SHAPES_MAX).for_each(|i| table.record(&call(&format!("migration {i}"), None), 1));
    for period in 1..=2 {
        (0..10).for_each(|_| table.record(&call("query", None), 1));
        table.tick(period * PERIOD_US);
    }
    let calls = |wanted| table.rows().find(|(shape, _)| *shape == wanted).map(|row| row.1.calls);
    assert_eq!((calls("query"), calls("(other)")), (Some(10), Some(SHAPES_MAX as u64 + 10)));
    assert_eq!(table.rows().count(), SHAPES_MAX + 1);
}

#[test]
fn endless_shapes_and_codes_make_few_series_and_displace_no_busy_shape() {
    let mut table = StatementTable::default();
    let mut seen = std::collections::BTreeSet::new();
    for period in 1..=360 {
        for i in 0..300 {
            table.record(&call("busy", Some(&i.to_string())), 1);
            (0..2).for_each(|_| table.record(&call(&format!("{period} {}", i % 150), None), 1));
        }
        seen.extend(table.rows().map(|(shape, _)| shape.to_owned()));
        table.tick(period * PERIOD_US);
    }
    assert!(seen.len() <= 2 * SHAPES_MAX + 60 + 1, "{}", seen.len());
    let (_, busy) = table.rows().find(|(shape, _)| *shape == "busy").unwrap();
    assert_eq!((busy.calls, busy.errors.len()), (360 * 300, 6));
}
