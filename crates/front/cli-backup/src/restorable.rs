//! The end of `synod backup list`: what the target can restore now.

use serde_json::{Value, json};
use synod_backup::audit::Restorable;
use synod_cli_base::printable;
use synod_formats::format_timestamp_ms;

pub(super) fn to_json(found: &Restorable) -> Value {
    let archives = found.archives.iter().map(|(service, spans)| {
        let spans = spans.iter().map(|(first, last)| {
            json!({ "from": format_timestamp_ms(*first), "to": format_timestamp_ms(*last) })
        });
        let is_superseded = found.superseded.contains(service);
        json!({ "service": service, "spans": Vec::from_iter(spans), "superseded": is_superseded })
    });
    json!({ "complete": found.is_complete, "archives": Vec::from_iter(archives) })
}

pub(super) fn print(found: &Restorable) {
    println!("\nCan be restored now:");
    for (id, is_complete) in &found.backups {
        if *is_complete {
            println!("  backup {id}, whose files are all in the target");
        } else {
            println!("  NOT backup {id}, which has lost files: run `synod backup check`");
        }
    }

    for (service, spans) in &found.archives {
        let is_superseded = found.superseded.contains(service);
        let service = printable(service);
        if spans.is_empty() {
            println!("  no moment of {service}");
        }
        for (first, last) in spans {
            println!(
                "  any moment of {service} from {} to {}",
                format_timestamp_ms(*first),
                format_timestamp_ms(*last)
            );
        }
        if is_superseded {
            println!("  NO later commit of {service}, whose new archive has no base backup yet");
        }
    }
}
