//! Reads the lengths of RabbitMQ's queues from its Prometheus plugin, which needs no password.

use std::collections::BTreeMap;
use synod_jobs::Job;
use synod_jobs_rules::volumes::databases::Script;

/// `rabbitmqctl` would start a second Erlang machine. The official images have Bash, but no HTTP client.
const COMMAND: &str = r#"exec bash -c 'exec 3<>/dev/tcp/127.0.0.1/15692 &&
printf "GET /metrics/detailed?family=queue_coarse_metrics&family=queue_consumer_count HTTP/1.0\r\n\r\n" >&3 &&
exec sed -n "s/^rabbitmq_detailed_queue_\(messages{\|consumers{\)/\1/p" <&3'"#;
const DEFAULT_HOST: &str = "/";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Queue {
    /// Those that are ready, and those that a consumer has yet to acknowledge.
    pub messages: u64,
    pub consumers: u64,
}

pub(super) fn is_server(job: &Job) -> bool {
    job.image_base_name() == "rabbitmq"
}

pub(super) fn script() -> Script {
    Script { command: COMMAND.into(), input: String::new() }
}

/// Returns the metric, the queue's name and the value of a line.
fn parse_line(line: &str) -> Option<(&str, String, u64)> {
    let (metric, rest) = line.split_once("{vhost=\"")?;
    let (host, rest) = rest.split_once("\",queue=\"")?;
    let (name, value) = rest.rsplit_once("\"} ")?;

    let name = if host == DEFAULT_HOST { name.to_owned() } else { format!("{host}/{name}") };
    Some((metric, name, value.parse().ok()?))
}

/// Returns the queues in the script's output, by name.
pub(super) fn parse(output: &str) -> BTreeMap<String, Queue> {
    let mut queues = BTreeMap::<String, Queue>::new();
    for (metric, name, value) in output.lines().filter_map(parse_line) {
        let queue = queues.entry(name).or_default();
        match metric {
            "consumers" => queue.consumers = value,
            _ => queue.messages = value,
        }
    }
    queues
}
