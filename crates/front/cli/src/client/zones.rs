//! The part of `synod doctor` that reports the impact of losing each zone.

use super::ConnectArgs;
use super::node_http::get_json;
use synod_api_records::zones::{ZONES_PATH, ZoneLoss, ZoneReport};
use synod_cli_base::printable;

/// Maximum number of services listed per zone in text output.
const SERVICES_SHOWN: usize = 5;

/// Fetches the report. Returns `None` if no node has one.
pub(super) async fn fetch(connect: &ConnectArgs) -> Option<ZoneReport> {
    get_json(connect, ZONES_PATH).await.ok()
}

fn format_services(loss: &ZoneLoss) -> String {
    let mut text = format!("instances lost: {}", loss.instances);
    if !loss.services_down.is_empty() {
        let listed = &loss.services_down[..loss.services_down.len().min(SERVICES_SHOWN)];
        text += &format!("; down until rescheduled: {}", printable(&listed.join(", ")));
        if let omitted @ 1.. = loss.services_down.len() - listed.len() {
            text += &format!(" and {omitted} more");
        }
    }
    text
}

/// Formats the report. The result is empty for a cluster without zones.
pub(super) fn format(report: &ZoneReport) -> String {
    let mut out = String::new();
    for loss in &report.zones {
        let quorum = if loss.keeps_quorum { "kept" } else { "LOST" };
        let left = report.voters.saturating_sub(loss.voters);
        let total = report.voters;
        out += &format!("\nIf zone {} is lost:\n", printable(&loss.zone));
        out += &format!("  quorum    {quorum}, with {left} of {total} voters\n");
        if let Some(objects) = loss.objects {
            let partial_prefix = if report.objects_partial { "the first " } else { "" };
            out += &format!(
                "  objects   {} unreadable and {} with reduced redundancy, out of {partial_prefix}{}\n",
                objects.unreadable, objects.degraded, report.objects_examined
            );
        }
        out += &format!("  services  {}\n", format_services(loss));
    }
    if !out.is_empty() && !report.voters_without_zone.is_empty() {
        out += &format!(
            "\nThese voters have no zone, so they are assumed to survive: {}. To assign a zone, start them with --job-attributes zone=NAME.\n",
            printable(&report.voters_without_zone.join(", "))
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_s3_client::admin::ObjectLoss;

    #[test]
    fn each_zone_shows_its_quorum_objects_and_services() {
        let mut report = ZoneReport { voters: 3, objects_examined: 9, ..ZoneReport::default() };
        report.voters_without_zone.push("n3".into());
        assert_eq!(format(&report), "");
        report.zones.push(ZoneLoss {
            zone: "a\u{1b}".into(),
            voters: 2,
            keeps_quorum: false,
            objects: Some(ObjectLoss { unreadable: 1, degraded: 8 }),
            instances: 7,
            services_down: "a b c d e f".split(' ').map(String::from).collect(),
        });
        let expected = [
            "",
            "If zone a\\u{1b} is lost:",
            "  quorum    LOST, with 1 of 3 voters",
            "  objects   1 unreadable and 8 with reduced redundancy, out of 9",
            "  services  instances lost: 7; down until rescheduled: a, b, c, d, e and 1 more",
            "",
            "These voters have no zone, so they are assumed to survive: n3. To assign a zone, start them with --job-attributes zone=NAME.",
        ];
        assert_eq!(format(&report).lines().collect::<Vec<_>>(), expected);
    }
}
