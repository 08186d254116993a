//! The trace of a run: one line per event, and the data for a space-time diagram.

mod kinds;
mod svg;

use kinds::MessageKind;
use synod_base::NodeId;
use synod_kv_replica::PeerMessage;

/// Maximum number of arrows in a diagram. More would be unreadable.
const ARROWS_MAX: usize = 4_000;

/// A time beyond any run, in µs, that can be added to without overflow.
const END_OF_TIME_US: u64 = 1 << 50;

struct Arrow {
    from: usize,
    to: usize,
    sent: u64,
    /// `None` if the message was lost.
    arrives: Option<u64>,
    kind: MessageKind,
    /// The protocol's own name for the message.
    name: String,
}

struct Mark {
    time: u64,
    node: usize,
    text: String,
}

/// A time span in the diagram.
struct Span {
    kind: SpanKind,
    /// The affected machines.
    lanes: Vec<usize>,
    from: u64,
    until: Option<u64>,
}

#[derive(PartialEq, Eq)]
enum SpanKind {
    /// A process runs.
    Running,
    /// The process is the leader.
    Leading,
    /// A fault, with its schedule number and description.
    Fault(usize, String),
}

/// The trace recorder. Records nothing unless enabled.
pub struct Tracer {
    enabled: bool,
    from: u64,
    to: u64,
    lines: Vec<String>,
    arrows: Vec<Arrow>,
    /// Some arrows were left out.
    arrows_truncated: bool,
    marks: Vec<Mark>,
    spans: Vec<Span>,
    /// (time, machine, applied index)
    commits: Vec<(u64, usize, u64)>,
    /// Lane labels as (machine, ID), in start order.
    names: Vec<(usize, NodeId)>,
}

fn stamp(now: u64) -> String {
    format!("{:>6}.{:03} ms", now / 1_000, now % 1_000)
}

/// Returns a node's display name.
pub fn name(id: NodeId) -> String {
    format!("n{id}")
}

impl Tracer {
    pub fn disabled() -> Tracer {
        Tracer { enabled: false, ..Tracer::for_interval(0, 0) }
    }

    /// Creates a recorder that draws `from..=to`, widened to at least one millisecond.
    pub fn for_interval(from: u64, to: u64) -> Tracer {
        let from = from.min(END_OF_TIME_US);
        Tracer {
            enabled: true,
            from,
            to: to.min(2 * END_OF_TIME_US).max(from + 1_000),
            lines: Vec::new(),
            arrows: Vec::new(),
            arrows_truncated: false,
            marks: Vec::new(),
            spans: Vec::new(),
            commits: Vec::new(),
            names: Vec::new(),
        }
    }

    /// Returns whether `time_us` is in the drawn interval.
    fn is_in_interval(&self, time_us: u64) -> bool {
        self.enabled && (self.from..=self.to).contains(&time_us)
    }

    pub fn log(&mut self, now: u64, (node, id): (usize, NodeId), text: impl FnOnce() -> String) {
        if self.enabled {
            let text = text();
            self.lines.push(format!("{}  {:<4} {text}", stamp(now), name(id)));
            if self.is_in_interval(now) {
                self.marks.push(Mark { time: now, node, text });
            }
        }
    }

    fn begin_span(&mut self, now: u64, kind: SpanKind, lanes: Vec<usize>) {
        if self.enabled {
            self.spans.push(Span { kind, lanes, from: now, until: None });
        }
    }

    fn end_span(&mut self, now: u64, ends: impl Fn(&Span) -> bool) {
        for stretch in self.spans.iter_mut().filter(|s| s.until.is_none() && ends(s)) {
            stretch.until = Some(now);
        }
    }

    /// Records the start of a fault on these machines.
    pub fn fault(&mut self, now: u64, number: usize, lanes: Vec<usize>, text: String) {
        if self.enabled {
            self.lines.push(format!("{}       fault {number}: {text}", stamp(now)));
            self.begin_span(now, SpanKind::Fault(number, text), lanes);
        }
    }

    /// Records the end of a fault.
    pub fn end_fault(&mut self, now: u64, number: usize) {
        self.end_span(now, |s| matches!(s.kind, SpanKind::Fault(n, _) if n == number));
    }

    /// Records the end of all faults.
    pub fn end_all_faults(&mut self, now: u64) {
        if self.enabled {
            self.lines.push(format!("{}       all faults are over", stamp(now)));
        }
        self.end_span(now, |s| matches!(s.kind, SpanKind::Fault(..)));
    }

    pub fn node_started(&mut self, now: u64, node: usize, id: NodeId) {
        if self.enabled {
            if now <= self.to && !self.names.contains(&(node, id)) {
                self.names.push((node, id));
            }
            self.begin_span(now, SpanKind::Running, vec![node]);
        }
    }

    pub fn node_stopped(&mut self, now: u64, node: usize) {
        self.end_span(now, |s| {
            s.lanes == [node] && matches!(s.kind, SpanKind::Running | SpanKind::Leading)
        });
    }

    pub fn became_leader(&mut self, now: u64, node: usize) {
        self.stepped_down(now, node);
        self.begin_span(now, SpanKind::Leading, vec![node]);
    }

    pub fn stepped_down(&mut self, now: u64, node: usize) {
        self.end_span(now, |s| s.lanes == [node] && s.kind == SpanKind::Leading);
    }

    /// Records that a member has applied, and thus committed, everything up to `index`.
    pub fn committed(&mut self, now: u64, node: usize, index: u64) {
        if self.is_in_interval(now) {
            self.commits.push((now, node, index));
        }
    }

    pub fn message(
        &mut self,
        now: u64,
        from: usize,
        to: usize,
        arrives: Option<u64>,
        message: &PeerMessage,
    ) {
        if !self.is_in_interval(now) {
            return;
        }
        if self.arrows.len() >= ARROWS_MAX {
            self.arrows_truncated = true;
            return;
        }
        let variant = match message {
            PeerMessage::Consensus(m) => format!("{m:?}"),
            other => format!("{other:?}"),
        };
        let kind = MessageKind::from_message(message);
        let name = kinds::variant_name(&variant);
        self.arrows.push(Arrow { from, to, sent: now, arrives, kind, name });
    }

    pub fn into_lines(self) -> Vec<String> {
        self.lines
    }
}
