//! Checks the streams and lines of a push, and makes blocks of them.

use crate::Refusal;
use crate::params::SECOND_NS;
use http::StatusCode;
use std::collections::BTreeMap;
use synod_event_store::Partition;
use synod_events::{Block, Kind, Labels, Row, label};
use synod_logql::label_name;

const STREAMS_MAX: usize = 10_000;
const LINES_MAX: usize = 500_000;
const LINE_BYTES_MAX: usize = 256 << 10;
const LABELS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 128;
const VALUE_BYTES_MAX: usize = 2_048;
/// The limits of one line's structured metadata.
pub(super) const FIELDS_MAX: usize = 128;
const FIELDS_BYTES_MAX: usize = 64 << 10;
/// A line from the future would stay at the end of every log, and outlast the retention.
const AHEAD_MINUTES_MAX: i64 = 10;

const DEFAULT_APPLICATION: &str = "default";
/// The labels that stand in for `service`, in order.
const SERVICE_LABELS: [&str; 3] = ["service_name", "job", "app"];
/// The labels that only Synod sets.
const RESERVED_LABELS: [&str; 2] = [label::KIND, label::RUN];
const TRACE_ID: &str = "trace_id";

/// One line of a push.
pub(super) struct Line<'a> {
    /// `None` if it is not a Unix time in nanoseconds.
    pub time_ns: Option<i64>,
    pub bytes: &'a [u8],
    pub fields: Labels,
}

pub(super) struct Blocks {
    /// The labels that every stream gets, whatever its sender says.
    pub fixed_labels: Labels,
    now_ns: i64,
    /// Many senders repeat a stream for each of its lines.
    by_stream: BTreeMap<Labels, Block>,
    lines: usize,
    refused: usize,
    first_reason: Option<String>,
}

impl Blocks {
    pub fn new(now_ns: i64) -> Blocks {
        Blocks {
            fixed_labels: Labels::new(),
            now_ns,
            by_stream: BTreeMap::new(),
            lines: 0,
            refused: 0,
            first_reason: None,
        }
    }

    /// Adds the valid lines of a stream. An error refuses the whole push.
    pub fn add<'a>(
        &mut self,
        labels: Labels,
        lines: impl Iterator<Item = Result<Line<'a>, Refusal>>,
    ) -> Result<(), Refusal> {
        if self.by_stream.len() > STREAMS_MAX {
            return Err(too_many(STREAMS_MAX, "streams"));
        }

        let mut block = stream_labels(labels, &self.fixed_labels).map(|labels| {
            self.by_stream
                .entry(labels)
                .or_insert_with_key(|labels| Block::new(Kind::Log, labels.clone()))
        });
        for line in lines {
            let line = line?;
            self.lines += 1;
            if self.lines > LINES_MAX {
                return Err(too_many(LINES_MAX, "lines"));
            }

            let added = match &mut block {
                Ok(block) => add_line(block, line, self.now_ns),
                Err(reason) => Err(reason.clone()),
            };
            if let Err(reason) = added {
                self.refused += 1;
                self.first_reason.get_or_insert(reason);
            }
        }
        Ok(())
    }

    /// Returns the valid lines, and the refusal of the others.
    pub fn finish(self) -> (Vec<Block>, Option<Refusal>) {
        let Blocks { by_stream, lines, refused, first_reason, .. } = self;
        let refusal = first_reason.map(|reason| {
            Refusal::invalid(format!("{refused} of {lines} lines were not stored: {reason}"))
        });
        (by_stream.into_values().filter(|block| !block.is_empty()).collect(), refusal)
    }
}

fn too_many(max: usize, noun: &str) -> Refusal {
    Refusal(StatusCode::PAYLOAD_TOO_LARGE, format!("a push may have at most {max} {noun}"))
}

/// Returns the labels under which a pushed stream is stored.
fn stream_labels(pushed: Labels, fixed: &Labels) -> Result<Labels, String> {
    if pushed.len() > LABELS_MAX {
        return Err(format!("a stream has more than {LABELS_MAX} labels"));
    }

    let mut labels = Labels::new();
    for (name, value) in pushed {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(format!("a label's name must have 1 to {NAME_BYTES_MAX} bytes"));
        }
        if value.len() > VALUE_BYTES_MAX {
            return Err(format!("the label {name} is longer than {VALUE_BYTES_MAX} bytes"));
        }

        let name = label_name(&name);
        let is_reserved = RESERVED_LABELS.contains(&&*name)
            || name == label::STREAM && value == synod_event_service::RECORD_STREAM;
        if is_reserved || fixed.get(&*name).is_some_and(|own| *own != value) {
            labels.insert(format!("exported_{name}"), value);
        } else if !name.starts_with("__") {
            labels.insert(name.into_owned(), value);
        }
    }
    labels.retain(|_, value| !value.is_empty());
    labels.extend(fixed.clone());

    if let Some(service) = SERVICE_LABELS.iter().find_map(|name| labels.get(*name).cloned()) {
        labels.entry(label::SERVICE.into()).or_insert(service);
    }
    labels.entry(label::APPLICATION.into()).or_insert_with(|| DEFAULT_APPLICATION.into());
    labels.insert(label::KIND.into(), Kind::Log.name().into());

    match Partition::of(&labels) {
        Ok(_) => Ok(labels),
        Err(_) => {
            Err(format!("{:?} is not the name of an application", labels[label::APPLICATION]))
        }
    }
}

fn add_line(block: &mut Block, line: Line<'_>, now_ns: i64) -> Result<(), String> {
    let Some(time_ns) = line.time_ns.filter(|time_ns| *time_ns > 0) else {
        return Err("a line's time is not a Unix time in nanoseconds".into());
    };
    if time_ns - now_ns > AHEAD_MINUTES_MAX * 60 * SECOND_NS {
        return Err(format!("a line's time is more than {AHEAD_MINUTES_MAX} minutes ahead"));
    }
    if line.bytes.len() > LINE_BYTES_MAX {
        return Err(format!("a line is longer than {LINE_BYTES_MAX} bytes"));
    }

    let fields = match line.fields.is_empty() {
        true => String::new(),
        false => serde_json::json!(line.fields).to_string(),
    };
    if line.fields.len() > FIELDS_MAX || fields.len() > FIELDS_BYTES_MAX {
        return Err(format!(
            "a line's structured metadata has more than {FIELDS_MAX} pairs or {FIELDS_BYTES_MAX} bytes"
        ));
    }

    // The store finds a trace's lines only by their own IDs.
    let trace_id = block.labels.get(TRACE_ID).filter(|id| id.len() <= NAME_BYTES_MAX).cloned();
    let trace_id = trace_id.as_deref().unwrap_or_default();
    block.push_written(Row { time_ns, fields: &fields, trace_id, ..Row::default() }, line.bytes);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        pairs.iter().map(|&(name, value)| (name.into(), value.into())).collect()
    }

    #[test]
    fn a_sender_sets_neither_the_kind_nor_the_run() {
        let pushed =
            [("kind", "gap"), ("run", "a.0.1"), ("app", "b"), ("job", "a"), ("k8s.区", "x")];
        let stored = [
            ("app", "b"),
            ("application", "default"),
            ("exported_kind", "gap"),
            ("exported_run", "a.0.1"),
            ("job", "a"),
            ("k8s_区", "x"),
            ("kind", "log"),
            ("service", "a"),
        ];
        assert_eq!(stream_labels(labels(&pushed), &Labels::new()), Ok(labels(&stored)));
    }

    #[test]
    fn a_container_cannot_speak_for_another_application() {
        let fixed = labels(&[("application", "shop"), ("service", "shop-web")]);
        let pushed =
            labels(&[("application", "bank"), ("service", "shop-web"), ("stream", "otlp")]);

        let added = labels(&[
            ("exported_application", "bank"),
            ("exported_stream", "otlp"),
            ("kind", "log"),
        ]);
        assert_eq!(stream_labels(pushed, &fixed), Ok(fixed.into_iter().chain(added).collect()));
    }

    #[test]
    fn invalid_lines_do_not_cost_the_valid_ones() {
        let long = vec![b'x'; LINE_BYTES_MAX + 1];
        let line = |time_ns, bytes| Ok(Line { time_ns, bytes, fields: Labels::new() });
        let ahead = 1 + AHEAD_MINUTES_MAX * 60 * SECOND_NS;

        let mut blocks = Blocks::new(1);
        let lines = [
            line(Some(ahead + 1), &b"a"[..]),
            line(Some(1), &long),
            line(None, b"b"),
            line(Some(ahead), b"c"),
        ];
        blocks.add(Labels::new(), lines.into_iter()).unwrap();
        blocks.add(labels(&[("application", "../a")]), [line(Some(1), b"d")].into_iter()).unwrap();

        let (blocks, refusal) = blocks.finish();
        assert_eq!(Vec::from_iter(blocks.iter().flat_map(Block::rows).map(|row| row.line)), ["c"]);
        let reason = "4 of 5 lines were not stored: a line's time is more than 10 minutes ahead";
        assert_eq!(refusal, Some(Refusal::invalid(reason)));
    }
}
