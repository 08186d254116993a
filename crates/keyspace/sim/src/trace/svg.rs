//! Renders the space-time diagram: time runs downwards, each node is a lane, and each message is an
//! arrow.
//!
//! Faults and commits appear to the left of a lane, and events to its right. When two labels would
//! overlap, the later one moves down and a thin line connects it to its time.

use super::kinds::MessageKind;
use super::{Span, SpanKind, Tracer, name};
use std::fmt::Write as _;

/// Lane spacing, left margin and row height.
const LANE: f64 = 440.0;
const LEFT: f64 = 300.0;
const ROW: f64 = 13.0;
/// Maximum label lengths to the left and right of a lane.
const FAULT_CHARS: usize = 22;
const TEXT_CHARS: usize = 44;
const CHAR_WIDTH: f64 = 5.7;
const FAULT_COLOUR: &str = "#c0392b";

fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    // XML does not allow most control characters.
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

fn truncate(text: &str, chars: usize) -> String {
    if text.chars().count() > chars {
        text.chars().take(chars - 1).chain(['…']).collect()
    } else {
        text.to_owned()
    }
}

fn lane(node: usize) -> f64 {
    LEFT + LANE * node as f64
}

/// A column of non-overlapping labels.
#[derive(Default)]
struct Column {
    next_free_y: f64,
}

impl Column {
    /// Reserves and returns the first free position at or below `y`.
    fn reserve(&mut self, y: f64) -> f64 {
        let position = y.max(self.next_free_y);
        self.next_free_y = position + ROW;
        position
    }

    fn is_free(&self, y: f64) -> bool {
        y >= self.next_free_y
    }
}

impl Tracer {
    fn y(&self, time_us: u64, height: f64) -> f64 {
        let part = time_us.clamp(self.from, self.to) - self.from;
        self.top() + part as f64 / (self.to - self.from) as f64 * height
    }

    fn top(&self) -> f64 {
        95.0 + ROW * MessageKind::ALL.len() as f64
    }

    /// Returns a height that fits both the time span and the fullest column.
    fn height(&self, machines: usize) -> f64 {
        let row_count = |node| {
            let marks = self.marks.iter().filter(|m| m.node == node).count();
            marks.max(self.faults().filter(|(s, _)| s.lanes.contains(&node)).count())
        };
        let rows = (0..machines).map(row_count).max().unwrap_or(0) as f64;
        // A message takes about 1/7 ms. For short spans, scale up so that its arrow slopes.
        let ms = (self.to - self.from) as f64 / 1_000.0;
        let time = (ms * 150.0).min(3_000.0).max((ms * 6.0).min(6_000.0)).max(400.0);
        time.max(rows * ROW * 1.2)
    }

    fn faults(&self) -> impl Iterator<Item = (&Span, &str)> {
        self.spans.iter().filter_map(|s| match &s.kind {
            SpanKind::Fault(_, text) if self.overlaps(s) => Some((s, text.as_str())),
            _ => None,
        })
    }

    fn overlaps(&self, s: &Span) -> bool {
        s.from <= self.to && s.until.is_none_or(|u| u >= self.from)
    }

    /// Renders the diagram as SVG.
    pub fn svg(&self, machines: usize) -> String {
        let height = self.height(machines);
        let width = lane(machines) - 130.0;
        let bottom = self.top() + height;
        // The last labels of a full column may extend below the end time.
        let total_height = bottom + 20.0 + ROW * 12.0;
        let mut s = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{total_height}\" \
             font-family=\"sans-serif\" font-size=\"11\">\n\
             <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n<defs>"
        );
        for (n, kind) in MessageKind::ALL.into_iter().enumerate() {
            let _ = write!(
                s,
                "<marker id=\"a{n}\" markerWidth=\"7\" markerHeight=\"7\" refX=\"6\" refY=\"3\" \
                 orient=\"auto\"><path d=\"M0,0 L6,3 L0,6 z\" fill=\"{}\"/></marker>",
                kind.style().0
            );
        }
        s.push_str("</defs>\n");
        self.legend(&mut s, width);
        self.ruler(&mut s, height);
        for node in 0..machines {
            self.heading(&mut s, node, bottom);
        }
        self.messages(&mut s, height);
        self.draw_spans(&mut s, height);
        for node in 0..machines {
            self.commits(&mut s, node, height);
            self.draw_labels(&mut s, node, height);
        }
        s.push_str("</svg>\n");
        s
    }

    fn legend(&self, s: &mut String, width: f64) {
        for (n, kind) in MessageKind::ALL.into_iter().enumerate() {
            let (y, (colour, dash)) = (16.0 + ROW * n as f64, kind.style());
            let _ = writeln!(
                s,
                "<line x1=\"10\" x2=\"46\" y1=\"{y}\" y2=\"{y}\" stroke=\"{colour}\" \
                 stroke-dasharray=\"{dash}\" marker-end=\"url(#a{n})\"/>\
                 <text x=\"54\" y=\"{}\">{}</text>",
                y + 4.0,
                kind.label()
            );
        }
        let symbols = [
            ("stroke=\"#2563a8\" stroke-width=\"3\"", "the node runs"),
            ("stroke=\"#1e8449\" stroke-width=\"7\"", "it leads"),
            (
                "stroke=\"#2563a8\" stroke-width=\"3\" stroke-dasharray=\"4 4\"",
                "the node is paused",
            ),
            ("stroke=\"#ddd\" stroke-dasharray=\"3 5\"", "the node is down"),
            ("stroke=\"#e67e22\" stroke-opacity=\"0.45\" stroke-width=\"8\"", "a fault lasts"),
            ("stroke=\"#c0392b\" stroke-dasharray=\"2 3\"", "a message is lost"),
            ("stroke=\"#1e8449\" stroke-width=\"2\"", "committed and applied, up to this index"),
        ];
        for (n, (style, caption)) in symbols.into_iter().enumerate() {
            let x = 420.0;
            let y = 16.0 + ROW * n as f64;
            // A commit is a short tick.
            let to = if n + 1 == symbols.len() { x + 10.0 } else { x + 36.0 };
            let _ = writeln!(
                s,
                "<line x1=\"{x}\" x2=\"{to}\" y1=\"{y}\" y2=\"{y}\" {style}/>\
                 <text x=\"{}\" y=\"{}\">{caption}</text>",
                x + 44.0,
                y + 4.0
            );
        }
        let from = self.from / 1_000;
        let to = self.to / 1_000;
        let mut caption = format!("from {from} to {to} ms; time runs downwards");
        if self.arrows_truncated {
            caption += "; there were more messages than are drawn: show a shorter time";
        }
        let y = 24.0 + ROW * MessageKind::ALL.len() as f64;
        let _ = writeln!(s, "<text x=\"10\" y=\"{}\" fill=\"#666\">{caption}</text>", y + 4.0);
        let y = y + 12.0;
        let _ = writeln!(
            s,
            "<line x1=\"10\" x2=\"{}\" y1=\"{y}\" y2=\"{y}\" stroke=\"#ddd\"/>",
            width - 10.0
        );
    }

    fn heading(&self, s: &mut String, node: usize, bottom: f64) {
        let ids: Vec<_> =
            self.names.iter().filter(|(w, _)| *w == node).map(|(_, id)| name(*id)).collect();
        let x = lane(node);
        let top = self.top();
        let _ = writeln!(
            s,
            "<text x=\"{x}\" y=\"{}\" text-anchor=\"middle\" font-size=\"14\" \
             font-weight=\"bold\">{}</text><line x1=\"{x}\" x2=\"{x}\" y1=\"{top}\" \
             y2=\"{bottom}\" stroke=\"#ddd\" stroke-dasharray=\"3 5\"/>",
            top - 12.0,
            ids.join(", then ")
        );
    }

    /// Draws uptime and leadership spans on the lanes, and faults beside them.
    fn draw_spans(&self, s: &mut String, height: f64) {
        for stretch in self.spans.iter().filter(|stretch| self.overlaps(stretch)) {
            let (style, beside) = match stretch.kind {
                SpanKind::Running => ("stroke=\"#2563a8\" stroke-width=\"3\"", 0.0),
                SpanKind::Leading => ("stroke=\"#1e8449\" stroke-width=\"7\"", 0.0),
                // Draw concurrent faults side by side.
                SpanKind::Fault(number, _) => {
                    let style = "stroke=\"#e67e22\" stroke-opacity=\"0.45\" stroke-width=\"8\"";
                    (style, 12.0 + 10.0 * (number % 3) as f64)
                }
            };
            let until = stretch.until.unwrap_or(self.to);
            let a = self.y(stretch.from, height);
            let b = self.y(until, height);
            for node in &stretch.lanes {
                let x = lane(*node) - beside;
                let _ = writeln!(
                    s,
                    "<line x1=\"{x}\" x2=\"{x}\" y1=\"{a:.1}\" y2=\"{:.1}\" {style}/>",
                    b.max(a + 2.0)
                );
                if matches!(&stretch.kind, SpanKind::Fault(_, text) if text.contains(" is paused"))
                {
                    // Dash the lane of a paused process.
                    let _ = writeln!(
                        s,
                        "<line x1=\"{0}\" x2=\"{0}\" y1=\"{a:.1}\" y2=\"{b:.1}\" \
                         stroke=\"white\" stroke-width=\"7\" stroke-dasharray=\"4 4\"/>",
                        lane(*node)
                    );
                }
            }
        }
    }

    fn messages(&self, s: &mut String, height: f64) {
        // Draw heartbeats beneath the other messages.
        let is_heartbeat = |a: &&super::Arrow| a.kind == MessageKind::Heartbeat;
        let (below, above): (Vec<_>, Vec<_>) = self.arrows.iter().partition(is_heartbeat);
        for a in below.into_iter().chain(above) {
            let x1 = lane(a.from);
            let y1 = self.y(a.sent, height);
            let x2 = lane(a.to);
            let (colour, dash) = a.kind.style();
            let number = MessageKind::ALL.iter().position(|k| *k == a.kind).unwrap_or(0);
            let (x2, y2, style) = match a.arrives {
                Some(time) if time <= self.to => {
                    let style = format!(
                        "stroke=\"{colour}\" stroke-dasharray=\"{dash}\" \
                         marker-end=\"url(#a{number})\""
                    );
                    (x2, self.y(time, height), style)
                }
                // The message is still in flight at the end.
                Some(time) => {
                    let part = (self.to - a.sent) as f64 / (time - a.sent).max(1) as f64;
                    let style = format!("stroke=\"{colour}\" stroke-dasharray=\"{dash}\"");
                    (x1 + (x2 - x1) * part, self.y(self.to, height), style)
                }
                // A lost message ends halfway.
                None => {
                    let style = format!("stroke=\"{FAULT_COLOUR}\" stroke-dasharray=\"2 3\"");
                    ((x1 + x2) / 2.0, y1, style)
                }
            };
            let _ = writeln!(
                s,
                "<line x1=\"{x1}\" y1=\"{y1:.1}\" x2=\"{x2:.1}\" y2=\"{y2:.1}\" {style}>\
                 <title>{}</title></line>",
                escape(&a.name)
            );
        }
    }

    /// Draws a tick for each applied entry, with its index if there is room.
    fn commits(&self, s: &mut String, node: usize, height: f64) {
        let mut column = Column::default();
        for (time, _, index) in self.commits.iter().filter(|c| c.1 == node) {
            let x = lane(node);
            let y = self.y(*time, height);
            let _ = writeln!(
                s,
                "<line x1=\"{}\" x2=\"{}\" y1=\"{y:.1}\" y2=\"{y:.1}\" stroke=\"#1e8449\" \
                 stroke-width=\"2\"/>",
                x - 6.0,
                x + 6.0
            );
            if column.is_free(y) {
                column.reserve(y);
                let text = index.to_string();
                text_at(s, (x - 20.0, y), "end", "#1e8449", &text, &text);
            }
        }
    }

    fn draw_labels(&self, s: &mut String, node: usize, height: f64) {
        let x = lane(node);
        let mut column = Column::default();
        for (stretch, text) in self.faults().filter(|(f, _)| f.lanes.contains(&node)) {
            let y = self.y(stretch.from, height);
            let label_y = column.reserve(y);
            leader_line(s, (x - 12.0, y), (x - 52.0, label_y));
            text_at(
                s,
                (x - 54.0, label_y),
                "end",
                FAULT_COLOUR,
                &truncate(text, FAULT_CHARS),
                text,
            );
        }
        let mut column = Column::default();
        for m in self.marks.iter().filter(|m| m.node == node) {
            let colour = match &m.text {
                t if t.starts_with("leads") => "#1e8449",
                t if ["loses", "dies", "stops", "is lost", "refuses to", "cannot"]
                    .iter()
                    .any(|word| t.starts_with(word)) =>
                {
                    FAULT_COLOUR
                }
                _ => "#333",
            };
            let y = self.y(m.time, height);
            let _ = writeln!(s, "<circle cx=\"{x}\" cy=\"{y:.1}\" r=\"3.5\" fill=\"{colour}\"/>");
            let label_y = column.reserve(y);
            leader_line(s, (x, y), (x + 10.0, label_y));
            text_at(
                s,
                (x + 12.0, label_y),
                "start",
                colour,
                &truncate(&m.text, TEXT_CHARS),
                &m.text,
            );
        }
    }

    fn ruler(&self, s: &mut String, height: f64) {
        let span = self.to - self.from;
        let us_per_pixel = span as f64 / height;
        let steps = [100, 200, 500, 1_000, 2_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000];
        let step = steps.into_iter().find(|d| *d as f64 / us_per_pixel >= 40.0);
        let step = step.unwrap_or_else(|| (span / 50).next_multiple_of(1_000_000));
        let mut tick = self.from.next_multiple_of(step);
        while tick <= self.to {
            let y = self.y(tick, height);
            let ms = tick as f64 / 1_000.0;
            let _ = writeln!(s, "<text x=\"8\" y=\"{:.1}\" fill=\"#666\">{ms} ms</text>", y + 4.0);
            tick += step;
        }
    }
}

/// Draws a line from a point on a lane to its label.
fn leader_line(s: &mut String, from: (f64, f64), to: (f64, f64)) {
    let _ = writeln!(
        s,
        "<line x1=\"{}\" y1=\"{:.1}\" x2=\"{}\" y2=\"{:.1}\" stroke=\"#bbb\" stroke-width=\"0.7\"/>",
        from.0, from.1, to.0, to.1
    );
}

/// Draws a label on a white background, so that arrows do not cross it.
fn text_at(
    s: &mut String,
    position: (f64, f64),
    anchor: &str,
    colour: &str,
    text: &str,
    tooltip: &str,
) {
    let width = text.chars().count() as f64 * CHAR_WIDTH + 4.0;
    let left = if anchor == "end" { position.0 - width + 2.0 } else { position.0 - 2.0 };
    let _ = writeln!(
        s,
        "<rect x=\"{left:.1}\" y=\"{:.1}\" width=\"{width:.1}\" height=\"12\" fill=\"white\" \
         fill-opacity=\"0.85\"/><text x=\"{}\" y=\"{:.1}\" text-anchor=\"{anchor}\" \
         fill=\"{colour}\">{}<title>{}</title></text>",
        position.1 - 6.0,
        position.0,
        position.1 + 4.0,
        escape(text),
        escape(tooltip)
    );
}
