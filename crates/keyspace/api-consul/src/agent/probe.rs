//! Runs HTTP and TCP checks, and words their results as Consul does.

use crate::catalog::{Probe, Status, Target};
use synod_health::{CheckFailure, CheckPass, CheckRules, Reach, with_timeout};

/// Returns the result of one run, and its output.
pub async fn run(probe: &Probe) -> (Status, String) {
    let result = with_timeout(probe.timeout, attempt(&probe.target)).await;
    let (status, detail) = result.unwrap_or_else(|failure| (Status::Critical, failure.to_string()));
    let request = match &probe.target {
        Target::Tcp(address) => format!("TCP connect {address}"),
        Target::Http(target) => format!("HTTP {} {}", target.method, target.redacted_url()),
    };
    (status, format!("{request}: {detail}"))
}

async fn attempt(target: &Target) -> Result<(Status, String), CheckFailure> {
    match target {
        Target::Tcp(address) => {
            Reach::Restricted.connect(address).await.map_err(|e| CheckFailure::from(&e))?;
            Ok((Status::Passing, "Success".into()))
        }
        Target::Http(target) => {
            let rules = CheckRules::Consul { follow_redirects: !target.disable_redirects };
            let code = target.fetch(rules).await?;
            Ok(match rules.judge(code, code.to_string())? {
                CheckPass::Warning(message) => (Status::Warning, message),
                _ => (Status::Passing, code.to_string()),
            })
        }
    }
}
