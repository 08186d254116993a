//! Reports snapshot transfers in progress.

use crate::diagnosis::{Warning, reporting};
use crate::signals::Node;
use synod_formats::format_bytes;

const REMEDY: &str = "no action is needed while the transfer progresses; restarting the sender restarts the \
     transfer";

pub(crate) fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let mut warnings = Vec::new();
    for (sender, signals) in reporting(nodes) {
        for transfer in &signals.snapshots {
            let receiver = nodes.iter().find(|node| node.id == transfer.to);
            let summary = format!(
                "{} is sending a snapshot to {}: {} of about {}",
                sender.name,
                receiver.map_or(&transfer.to, |node| &node.name),
                format_bytes(transfer.sent_bytes),
                format_bytes(transfer.total_bytes.max(transfer.sent_bytes)),
            );
            warnings.push(Warning { summary, remedy: REMEDY.into(), services: Vec::new() });
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Signals, SnapshotTransfer};

    #[test]
    fn snapshot_transfer_warning_shows_receiver_and_progress() {
        let transfer =
            SnapshotTransfer { to: "b".into(), sent_bytes: 3 << 19, total_bytes: 40 << 20 };
        let signals = Some(Signals { snapshots: vec![transfer], ..Signals::default() });
        let nodes = [
            Node { name: "n1".into(), signals, ..Node::default() },
            Node { id: "b".into(), name: "n2".into(), ..Node::default() },
        ];
        let found: Vec<String> = warnings(&nodes).into_iter().map(|w| w.summary).collect();
        assert_eq!(found, ["n1 is sending a snapshot to n2: 1.5 MiB of about 40 MiB"]);
    }
}
