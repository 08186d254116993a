//! etcd's log format, for tools that parse it: JSON with `level`, `ts`, `caller` and `msg`.

use serde_json::Value;
use std::fmt::{self, Write};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// The formatter, named after etcd's logging library.
pub struct ZapFormat;

/// An entry's message and its other fields, already serialized.
#[derive(Default)]
struct Fields {
    message: String,
    extra_json: String,
}

impl Fields {
    fn add(&mut self, field: &Field, value: Value) {
        let _ = write!(self.extra_json, ",{}:{value}", Value::from(field.name()));
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => value.clone_into(&mut self.message),
            _ => self.add(field, value.into()),
        }
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.add(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value.into());
    }
}

impl<S, N> FormatEvent<S, N> for ZapFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        let level = metadata.level().min(&tracing::Level::DEBUG).as_str().to_lowercase();
        write!(out, r#"{{"level":"{level}","ts":""#)?;
        SystemTime.format_time(&mut out)?;
        let file = metadata.file().unwrap_or_default();
        let line = metadata.line().unwrap_or_default();
        let caller = Value::from(format!("{}:{line}", file.trim_start_matches("crates/")));
        let logger = Value::from(metadata.target());
        let message = Value::from(fields.message);
        writeln!(
            out,
            r#"","logger":{logger},"caller":{caller},"msg":{message}{}}}"#,
            fields.extra_json
        )
    }
}
