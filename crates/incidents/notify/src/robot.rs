//! The group robots of DingTalk, Feishu and WeCom: their messages, their signatures, and the errors
//! that they report with the status 200.
//!
//! **Invariants**
//! - The parameter `secret` of a receiver's URL only signs, and is never sent.
//! - A message counts as delivered only if the response has the code 0.

use crate::receiver::Url;
use crate::text::without_tags;
use crate::{Format, Post, Receiver};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use ring::hmac;
use serde_json::{Value, json};

/// Begins each message, so that a robot which demands a keyword can be given this one.
const KEYWORD: &str = "[Synod]";
pub(crate) const SECRET: &str = "secret";
/// The period of the limits on the rate.
const RATE_PERIOD_MS: u64 = 60_000;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Robot {
    DingTalk,
    Feishu,
    WeCom,
}

/// What the code of an error means.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    /// The robot takes no message for this long, ms.
    Throttled(u64),
    /// It will never take this message.
    Rejected,
    /// A wrong secret, a removed robot or a busy server, which may all be put right.
    Failed,
}

impl Robot {
    pub fn of(format: Format) -> Option<Robot> {
        match format {
            Format::DingTalk => Some(Robot::DingTalk),
            Format::Feishu => Some(Robot::Feishu),
            Format::WeCom => Some(Robot::WeCom),
            _ => None,
        }
    }

    /// Uses plain text, because none of their dialects of Markdown has a way to escape it.
    pub fn message(self, title: &str, body: &str, link: &str) -> Value {
        let text = without_tags(&format!("{KEYWORD} {title}\n{body}"));
        let text = format!("{}\n{link}", text.trim_end());
        let text = text.trim_end();

        match self {
            Robot::Feishu => json!({ "msg_type": "text", "content": { "text": text } }),
            Robot::DingTalk | Robot::WeCom => {
                json!({ "msgtype": "text", "text": { "content": text } })
            }
        }
    }

    /// Returns the code and the words of a response, if it has a code.
    pub fn answer(self, response: &Value) -> Option<(i64, &str)> {
        let (code, words) = match self {
            Robot::Feishu => ("code", "msg"),
            Robot::DingTalk | Robot::WeCom => ("errcode", "errmsg"),
        };
        Some((response[code].as_i64()?, response[words].as_str().unwrap_or_default()))
    }

    pub fn verdict(self, code: i64) -> Verdict {
        match (self, code) {
            (Robot::DingTalk, 130_101 | 410_100) | (Robot::WeCom, 45_009) => {
                Verdict::Throttled(RATE_PERIOD_MS)
            }
            // An unsafe link or unsuitable content; an invalid or oversized text.
            (Robot::DingTalk, 430_101..=430_104) | (Robot::WeCom, 40_058 | 45_002) => {
                Verdict::Rejected
            }
            // Feishu throttles for moments, and has one code for a bad request and for too many.
            _ => Verdict::Failed,
        }
    }
}

/// Returns a URL without its parameter `secret`.
pub(crate) fn public_url(url: &Url<'_>) -> String {
    let is_public = |pair: &&str| !pair.is_empty() && pair.split('=').next() != Some(SECRET);
    let query = Vec::from_iter(url.query.split('&').filter(is_public)).join("&");

    let separator = if query.is_empty() { "" } else { "?" };
    format!("{}{}{separator}{query}", url.origin, url.path)
}

fn hmac_base64(key: &str, message: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
    BASE64_STANDARD.encode(hmac::sign(&key, message.as_bytes()))
}

impl Receiver {
    /// Signs a request, if the receiver has a secret. The signature is valid for an hour.
    pub fn sign(&self, mut post: Post, now_ms: u64) -> Post {
        let secret = Url::parse(&self.url).and_then(|url| url.parameter(SECRET));
        let Some(secret) = secret else { return post };
        let secret = percent_decode_str(secret).decode_utf8_lossy();

        match self.format {
            Format::DingTalk => {
                let sign = hmac_base64(&secret, &format!("{now_ms}\n{secret}"));
                let sign = utf8_percent_encode(&sign, NON_ALPHANUMERIC);
                post.url += &format!("&timestamp={now_ms}&sign={sign}");
            }
            Format::Feishu => {
                let Ok(mut json) = serde_json::from_str::<Value>(&post.json) else { return post };

                // Feishu counts in seconds, and makes the key of what DingTalk signs.
                let seconds = now_ms / 1_000;
                json["timestamp"] = seconds.to_string().into();
                json["sign"] = hmac_base64(&format!("{seconds}\n{secret}"), "").into();
                post.json = json.to_string();
            }
            _ => {}
        }
        post
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Message;

    const DINGTALK: &str = "https://oapi.dingtalk.com/robot/send?secret=SEChush&access_token=t";
    const FEISHU: &str = "https://open.feishu.cn/open-apis/bot/v2/hook/t?secret=hush%2B";
    const WECOM: &str = "https://qyapi.weixin.qq.com/cgi-bin/webhook/send?key=t";

    fn post(url: &str, output: &str) -> Post {
        let receiver = Receiver::at(url);
        let mut message = Message::test("ops", None, 0);
        message.finding.output = output.into();

        assert_eq!(receiver.validate(), Ok(()));
        receiver.sign(receiver.requests(&message, None).remove(0), 1_599_360_473_999)
    }

    /// The expected values come from Python's `hmac`.
    #[test]
    fn requests_are_signed_and_lack_the_secret() {
        assert_eq!(
            post(DINGTALK, "").url,
            "https://oapi.dingtalk.com/robot/send?access_token=t&timestamp=1599360473999\
             &sign=rIMarNUw9Q67Xv5yW2JjGIuEJ0AuCls%2BQoQqAYjctXw%3D"
        );

        let Post { url, json } = post(FEISHU, "");
        assert_eq!(url, "https://open.feishu.cn/open-apis/bot/v2/hook/t");
        assert!(json.contains(r#""timestamp":"1599360473""#) && !json.contains("hush"), "{json}");
        assert!(json.contains("CbYtvhW/oprUGozfQd8OYvFnYghlc29uWOQtATbqGqY="), "{json}");

        assert_eq!(post(WECOM, "").url, WECOM);
    }

    #[test]
    fn output_can_mention_nobody_and_hide_no_link() {
        let output = r#"<at user_id="all">x</at> <@all> @所有人 [a](http://b) 订单"#;
        for url in [DINGTALK, FEISHU, WECOM] {
            let json = post(url, output).json;
            assert!(
                ["<at", "<@", "@all", "@所", "]("].iter().all(|it| !json.contains(it)),
                "{json}"
            );
            assert!(json.contains("[Synod] Synod is connected") && json.contains("订单"), "{json}");
        }
    }

    #[test]
    fn only_the_code_0_is_a_delivery() {
        let (retried, throttled) = (Some((false, None)), Some((false, Some(60_000))));
        for (url, status, body, expected) in [
            (DINGTALK, 200, r#"{"errcode":0,"errmsg":"ok"}"#, None),
            (DINGTALK, 200, r#"{"errcode":310000,"errmsg":"sign not match"}"#, retried),
            (DINGTALK, 200, r#"{"errcode":410100}"#, throttled),
            (DINGTALK, 200, r#"{"errcode":430101}"#, Some((true, None))),
            (DINGTALK, 200, "<html>Please log in</html>", retried),
            (FEISHU, 200, r#"{"code":0,"msg":"success"}"#, None),
            (FEISHU, 200, r#"{"code":11232}"#, retried),
            (FEISHU, 400, r#"{"code":9499,"msg":"too many request"}"#, retried),
            (FEISHU, 502, r#"{"code":0}"#, retried),
            (WECOM, 200, r#"{"errcode":45009}"#, throttled),
            (WECOM, 200, r#"{"code":0}"#, retried),
        ] {
            let failure = Receiver::at(url).check_response(status, None, body).err();
            assert_eq!(failure.map(|it| (it.is_rejected, it.retry_after_ms)), expected, "{body}");
        }

        let echo = r#"{"errcode":310000,"errmsg":"SEChush does not match"}"#;
        let failure = Receiver::at(DINGTALK).check_response(200, None, echo).unwrap_err();
        assert_eq!(failure.reason, "error 310000: * does not match");
    }
}
