//! Interprets a receiver's response.

use crate::robot::{Robot, Verdict};
use crate::text::head;
use crate::{Format, Post, Receiver};
use serde_json::Value;
use synod_masking::plain;

/// Maximum bytes of a response that an error quotes.
const QUOTED_BYTES_MAX: usize = 200;

/// The reason why a message was not delivered. It does not contain the receiver's URL.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub reason: String,
    /// Whether the receiver refuses this message, so that repeating it would only hold up the next.
    pub is_rejected: bool,
    /// How long the receiver wants the sender to wait, ms.
    pub retry_after_ms: Option<u64>,
}

impl Receiver {
    /// Describes a request that got no response.
    pub fn failure(&self, reason: &str) -> Failure {
        // The second cut drops a word that the first has split, and so hidden from the redaction.
        let reason = head(reason, 10 * QUOTED_BYTES_MAX);
        let reason = head(&plain(&self.redact(&reason)).replace('\n', " "), QUOTED_BYTES_MAX);
        Failure { reason, is_rejected: false, retry_after_ms: None }
    }

    /// Returns the body with which to repeat a refused request, if Telegram has given its group a new ID.
    pub fn redirect(&self, post: &Post, response: &str) -> Option<String> {
        let response: Value =
            serde_json::from_str(response).ok().filter(|_| self.format == Format::Telegram)?;
        let mut json: Value = serde_json::from_str(&post.json).ok()?;
        json["chat_id"] = response["parameters"]["migrate_to_chat_id"].as_i64()?.to_string().into();
        Some(json.to_string())
    }

    fn robot_failure(&self, verdict: Verdict, code: i64, words: &str) -> Failure {
        let reason = format!("error {code}: {}", self.failure(words).reason);
        let retry_after_ms = if let Verdict::Throttled(ms) = verdict { Some(ms) } else { None };
        Failure { reason, is_rejected: verdict == Verdict::Rejected, retry_after_ms }
    }

    /// Checks a response, given its status, its `Retry-After` header and its body.
    pub fn check_response(
        &self,
        status: u16,
        retry_after: Option<&str>,
        body: &str,
    ) -> Result<(), Failure> {
        let is_success = (200..300).contains(&status);
        let json: Value = serde_json::from_str(body).unwrap_or_default();

        match Robot::of(self.format).map(|robot| (robot, robot.answer(&json))) {
            None | Some((_, Some((0, _)))) if is_success => return Ok(()),
            Some((robot, Some((code, words)))) if code != 0 => {
                return Err(self.robot_failure(robot.verdict(code), code, words));
            }
            // A success without a code comes from something else, such as a proxy's login page.
            _ => {}
        }

        // Discord and Telegram give the delay in the body.
        let delays_s = [
            retry_after.and_then(|seconds| seconds.trim().parse().ok()),
            json["retry_after"].as_f64(),
            json["parameters"]["retry_after"].as_f64(),
        ];
        let delay_s = delays_s.into_iter().flatten().next();
        let quoted = self.failure(body).reason;
        Err(Failure {
            reason: format!("HTTP status {status} {quoted}").trim_end().to_owned(),
            is_rejected: matches!(status, 400 | 413 | 422),
            retry_after_ms: delay_s.map(|seconds| (seconds * 1e3).ceil() as u64),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_of_the_services_are_understood() {
        let receiver = Receiver::at("https://hooks.slack.com/services/T0/B0/hunter22");
        let check = |status, header, body| {
            let failure = receiver.check_response(status, header, body).err()?;
            Some((failure.is_rejected, failure.retry_after_ms))
        };
        assert_eq!(check(204, None, ""), None);
        assert_eq!(check(400, None, "no_text"), Some((true, None)));
        assert_eq!(check(404, None, "no_service"), Some((false, None)));
        assert_eq!(check(302, None, ""), Some((false, None)));
        assert_eq!(check(429, Some("30"), "rate_limited"), Some((false, Some(30_000))));
        assert_eq!(check(429, None, r#"{"retry_after": 1.25}"#), Some((false, Some(1_250))));
        assert_eq!(
            check(429, None, r#"{"parameters": {"retry_after": 7}}"#),
            Some((false, Some(7_000)))
        );
        assert_eq!(check(503, Some("Wed, 21 Oct 2037 07:28:00 GMT"), ""), Some((false, None)));
        let failure = receiver.check_response(404, None, "no\n/T0/B0/hunter22").unwrap_err();
        assert_eq!(failure.reason, "HTTP status 404 no /*/*/*");
    }
}
