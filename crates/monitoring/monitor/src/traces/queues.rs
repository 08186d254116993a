//! Measures how far the consumers of traced queues are behind. It has no clock.
//!
//! **Invariants**
//! - A consumed message takes all earlier ones out of its queue, so lost spans, expired messages and
//!   delayed jobs leave no lag behind.
//! - A queue is reported only once a consumer's span has named one of its messages as its parent.

use super::Span;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use synod_metrics::{Family, Format, MetricsPage, gauge};
use synod_promql::quoted;

const ITEMS: &str = "synod_service_queue_items";
const FAMILY: &[Family] =
    &[gauge(ITEMS, "Traced messages that have waited for their consumer for 30 s.")];

/// A younger message may be consumed already, because spans take this long to arrive and be joined.
const WAITED_MS: i64 = 30_000;
const QUEUES_MAX: usize = 100;
/// Further messages add to the weight of a queue's last one.
const MESSAGES_MAX: usize = 1_000;
const IDLE_MS_MAX: i64 = 600_000;

/// The trace and the span in which a message was published.
pub(super) type MessageId = (u128, u64);
/// The producer, and the queue's name.
type Key = (Arc<str>, Arc<str>);

struct Message {
    id: MessageId,
    weight: u64,
    received_ms: i64,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Message>,
    consumer: Option<String>,
    used_ms: i64,
}

#[derive(Default)]
pub(super) struct Queues {
    queues: BTreeMap<Key, Queue>,
    /// The queue of each waiting message.
    index: BTreeMap<MessageId, Key>,
}

impl Queues {
    pub fn publish(&mut self, span: &Span, now_ms: i64) {
        let key = (span.service.clone(), Arc::from(&*span.queue));
        if self.queues.len() >= QUEUES_MAX && !self.queues.contains_key(&key) {
            return;
        }

        let queue = self.queues.entry(key.clone()).or_default();
        queue.used_ms = now_ms;
        let (id, weight) = ((span.trace, span.id), u64::from(span.weight));

        if queue.waiting.len() >= MESSAGES_MAX {
            queue.waiting[MESSAGES_MAX - 1].weight += weight;
        } else if self.index.insert(id, key).is_none() {
            queue.waiting.push_back(Message { id, weight, received_ms: now_ms });
        }
    }

    pub fn consume(&mut self, id: MessageId, consumer: &str, now_ms: i64) {
        let Some(queue) = self.index.get(&id).and_then(|key| self.queues.get_mut(key)) else {
            return;
        };
        (queue.consumer, queue.used_ms) = (Some(consumer.into()), now_ms);

        while let Some(first) = queue.waiting.pop_front() {
            self.index.remove(&first.id);
            if first.id == id {
                break;
            }
        }
    }

    pub fn expire(&mut self, now_ms: i64) {
        for (_, queue) in self.queues.extract_if(.., |_, one| now_ms - one.used_ms > IDLE_MS_MAX) {
            for message in queue.waiting {
                self.index.remove(&message.id);
            }
        }
    }

    /// Returns the waiting messages by consumer and queue.
    fn lags(&self, now_ms: i64) -> BTreeMap<(&str, &str), u64> {
        let mut lags = BTreeMap::new();
        for ((_, name), Queue { waiting, consumer, .. }) in &self.queues {
            let Some(consumer) = consumer else { continue };
            let old = waiting.iter().take_while(|one| now_ms - one.received_ms >= WAITED_MS);
            *lags.entry((&**consumer, &**name)).or_default() +=
                old.map(|one| one.weight).sum::<u64>();
        }
        lags
    }

    /// Renders the lags in the Prometheus text format.
    pub fn render(&self, now_ms: i64) -> String {
        let lags = self.lags(now_ms);
        if lags.is_empty() {
            return String::new();
        }

        let row = |((service, queue), items)| {
            (format!("service={},queue={}", quoted(service), quoted(queue)), items)
        };
        let mut page = MetricsPage::new(Format::Text);
        page.describe(FAMILY);
        page.samples(ITEMS, lags.into_iter().map(row));
        page.into_text()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SpanKind;

    fn publish(queues: &mut Queues, traces: std::ops::Range<u128>, now_ms: i64) {
        for trace in traces {
            let span = Span {
                trace,
                id: 1,
                parent: 0,
                kind: SpanKind::Producer,
                service: "web".into(),
                instance: "".into(),
                route: "".into(),
                peer: "".into(),
                queue: "mail".into(),
                status: 200,
                duration_us: 0,
                weight: 1,
            };
            queues.publish(&span, now_ms);
        }
    }

    fn lag(queues: &Queues, now_ms: i64) -> Option<u64> {
        queues.lags(now_ms).get(&("worker", "mail")).copied()
    }

    #[test]
    fn lag_is_the_old_messages_behind_the_last_consumed_one() {
        let mut queues = Queues::default();
        publish(&mut queues, 0..5_000, 0);
        assert_eq!(lag(&queues, WAITED_MS), None, "its consumer may send no spans");

        queues.consume((9, 1), "worker", 0);
        assert_eq!([lag(&queues, WAITED_MS - 1), lag(&queues, WAITED_MS)], [Some(0), Some(4_990)]);
        assert!(queues.index.len() <= MESSAGES_MAX);

        publish(&mut queues, 5_000..5_001, 0);
        queues.consume((5_000, 1), "worker", 0);
        assert_eq!((lag(&queues, WAITED_MS), queues.index.len()), (Some(0), 0));
    }

    #[test]
    fn idle_queue_is_forgotten_with_its_messages() {
        let mut queues = Queues::default();
        publish(&mut queues, 0..9, 0);

        queues.expire(IDLE_MS_MAX + 1);
        assert!(queues.queues.is_empty() && queues.index.is_empty());
    }
}
