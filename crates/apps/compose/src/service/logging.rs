//! `logging`.

use crate::Findings;
use crate::findings::Section;
use crate::syntax::scalar;

/// The drivers that keep the output on the container's machine, as Synod does.
const LOCAL_DRIVERS: [&str; 4] = ["json-file", "local", "journald", "k8s-file"];

/// Returns whether a service's output is to be stored nowhere.
pub(super) fn discards_output(service: &mut Section, findings: &mut Findings) -> bool {
    let mut logging = service.section("logging", findings);
    logging.drop_empty(&["driver"]);
    let driver = logging.parse("driver", findings, scalar);
    let has_options = logging.take("options").is_some();

    match driver.as_deref() {
        Some("none") => {}
        Some(other) if !LOCAL_DRIVERS.contains(&other) => {
            let message = format!(
                "{other} is not supported, so its destination would get no output. Remove `logging`: `synod logs` \
                 searches the output, and `synod logs --follow --output json` can feed a collector"
            );
            findings.refuse(&logging.path_of("driver"), message);
        }
        None if !has_options => {}
        _ => findings.ignore(&logging.path, "Synod stores and rotates the output itself"),
    }

    logging.finish(&[], findings);
    driver.as_deref() == Some("none")
}
