//! A receiver's settings, and the parts of its URL.

use crate::robot::SECRET;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

const NAME_BYTES_MAX: usize = 64;
const URL_BYTES_MAX: usize = 4_096;
const CONSOLE_URL_BYTES_MAX: usize = 200;
/// The default period of a heartbeat, and its limits, s.
const PERIOD_S: u64 = 60;
const PERIODS_S: std::ops::RangeInclusive<u64> = 5..=86_400;

/// The kind of service behind a URL.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Slack's incoming webhooks, and those of Mattermost and Rocket.Chat.
    Slack,
    Discord,
    /// An Adaptive Card for a workflow of Microsoft Teams.
    Teams,
    Telegram,
    Ntfy,
    /// The custom robot of a DingTalk group.
    DingTalk,
    /// The custom bot of a group in Feishu or Lark.
    Feishu,
    /// The robot of a WeCom group.
    WeCom,
    /// PagerDuty's Events API, version 2.
    PagerDuty,
    /// Alertmanager's webhook format, version 4.
    Webhook,
    /// Plain text, by SMTP.
    Mail,
    /// No messages, but a GET request in each period, whose absence an outside monitor notices.
    Heartbeat,
}

impl Format {
    pub const ALL: [Format; 12] = {
        use Format::*;
        [
            Slack, Discord, Teams, Telegram, Ntfy, DingTalk, Feishu, WeCom, PagerDuty, Webhook,
            Mail, Heartbeat,
        ]
    };

    /// Returns the format that a URL's host is known to need, or else [`Format::Webhook`].
    pub fn detect(url: &str) -> Format {
        let Some(url) = Url::parse(url) else { return Format::Webhook };
        let host = url.host().split(':').next().unwrap_or_default().to_ascii_lowercase();
        let is_in = |domains: &[&str]| {
            domains.iter().any(|domain| host == *domain || host.ends_with(&format!(".{domain}")))
        };
        match () {
            () if url.is_mail() => Format::Mail,
            () if is_in(&["hc-ping.com", "cronitor.link"]) => Format::Heartbeat,
            () if is_in(&["slack.com", "slack-gov.com"]) => Format::Slack,
            () if is_in(&["discord.com", "discordapp.com"]) => Format::Discord,
            () if is_in(&["logic.azure.com", "powerplatform.com", "webhook.office.com"]) => {
                Format::Teams
            }
            () if is_in(&["telegram.org"]) => Format::Telegram,
            () if is_in(&["ntfy.sh"]) => Format::Ntfy,
            () if is_in(&["oapi.dingtalk.com"]) => Format::DingTalk,
            () if is_in(&["open.feishu.cn", "open.larksuite.com"]) => Format::Feishu,
            () if is_in(&["qyapi.weixin.qq.com"]) => Format::WeCom,
            () if is_in(&["pagerduty.com"]) => Format::PagerDuty,
            () => Format::Webhook,
        }
    }

    /// Returns the least time between two messages, ms.
    pub(crate) fn pace_ms(self) -> u64 {
        match self {
            // They take 20 a minute, which must leave room for a test and a weekly report.
            Format::DingTalk | Format::WeCom => 3_500,
            // Slack and Telegram accept about one a second.
            _ => 1_000,
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Format, String> {
        let found = Format::ALL.into_iter().find(|format| format.to_string() == text);
        found.ok_or_else(|| {
            format!("expected one of {}", Format::ALL.map(|f| f.to_string()).join(", "))
        })
    }
}

/// Checks a receiver's name. The error does not quote it, because it may be a misplaced URL.
pub fn validate_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    match (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        true => Ok(()),
        false => Err(format!(
            "a receiver's name has 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' and '-'"
        )),
    }
}

/// The parts of an HTTP or SMTP URL, still percent-encoded.
pub(crate) struct Url<'a> {
    /// The scheme, any credentials, the host and the port.
    pub origin: &'a str,
    pub path: &'a str,
    pub query: &'a str,
}

impl<'a> Url<'a> {
    pub fn parse(url: &'a str) -> Option<Url<'a>> {
        let schemes = ["https://", "http://", "smtps://", "smtp://"];
        let rest = schemes.into_iter().find_map(|scheme| url.strip_prefix(scheme))?;
        let origin_end = url.len() - rest.len() + rest.find(['/', '?']).unwrap_or(rest.len());
        let (origin, rest) = url.split_at(origin_end);
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let is_plain =
            url.bytes().all(|byte| byte.is_ascii_graphic() && !b"#<>\"`".contains(&byte));
        let parts = Url { origin, path, query };
        // A slash in a password would otherwise make the user name and a part of it the host.
        let port = parts.host().rsplit(']').next()?.split_once(':').map(|(_, port)| port);
        let has_host =
            !parts.host().is_empty() && port.is_none_or(|port| port.parse::<u16>().is_ok());
        (is_plain && has_host).then_some(parts)
    }

    pub fn is_mail(&self) -> bool {
        self.origin.starts_with("smtp")
    }

    /// Returns the host and the port.
    pub fn host(&self) -> &'a str {
        self.origin.rsplit(['@', '/']).next().unwrap_or_default()
    }

    /// Returns a parameter of the query, unless it is empty.
    pub fn parameter(&self, name: &str) -> Option<&'a str> {
        let mut values =
            self.query.split('&').filter_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        values.find(|value| !value.is_empty())
    }

    /// Splits ntfy's `/PREFIX/TOPIC`.
    pub fn topic(&self) -> Option<(&'a str, &'a str)> {
        self.path.trim_end_matches('/').rsplit_once('/')
    }
}

/// A chat, pager or webhook that gets notifications. It has no `Debug`, which would print its URL.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq)]
pub struct Receiver {
    pub url: String,
    pub format: Format,
    /// The only application that it hears about. With `None`, it hears about the cluster and all
    /// applications.
    pub application: Option<String>,
    /// When it was added; Unix time, ms. It gets no earlier events.
    pub added_ms: u64,
    /// The address at which its readers reach the console.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console_url: Option<String>,
    /// The period of a heartbeat, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub period_s: Option<u64>,
    /// Whether it gets the weekly report.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub weekly: bool,
}

impl Receiver {
    /// Returns a receiver with default settings.
    pub fn at(url: &str) -> Receiver {
        Receiver {
            url: url.into(),
            format: Format::detect(url),
            application: None,
            added_ms: 0,
            console_url: None,
            period_s: None,
            weekly: false,
        }
    }

    /// Returns the period in seconds, if it is a heartbeat.
    pub fn heartbeat_s(&self) -> Option<u64> {
        (self.format == Format::Heartbeat).then(|| self.period_s.unwrap_or(PERIOD_S))
    }

    /// Returns the URL that its messages link to.
    pub(crate) fn console<'a>(&'a self, default: Option<&'a str>) -> Option<&'a str> {
        self.console_url.as_deref().or(default)
    }

    /// Returns an ID that is the same for a finding and its resolution, and for a repeated message.
    pub(crate) fn id_of(&self, message: &crate::Message) -> String {
        let parts = [&self.added_ms.to_le_bytes()[..], message.finding.key.as_bytes()];
        format!("{:016x}", synod_base::hash64(&parts))
    }

    fn validate_options(&self) -> Result<(), String> {
        let is_console = |text: &str| {
            let is_plain = |url: Url<'_>| !url.is_mail() && !text.contains(['@', '?']);
            text.len() <= CONSOLE_URL_BYTES_MAX && Url::parse(text).is_some_and(is_plain)
        };
        Err(match self.heartbeat_s() {
            _ if self.weekly && matches!(self.format, Format::Heartbeat | Format::PagerDuty) => {
                "--weekly needs a chat, a mailbox or a webhook".into()
            }
            None if self.period_s.is_some() => "--every needs --format heartbeat".into(),
            Some(period_s) if !PERIODS_S.contains(&period_s) => {
                "the period of a heartbeat is from 5 s to one day".into()
            }
            Some(_) if self.application.is_some() || self.console_url.is_some() => {
                "a heartbeat gets no messages, so it takes no --application or --console-url".into()
            }
            _ if !self.console_url.as_deref().is_none_or(is_console) => format!(
                "--console-url has the form https://HOST/console, in at most {CONSOLE_URL_BYTES_MAX} bytes"
            ),
            _ => return Ok(()),
        })
    }

    /// Checks that the URL has what the format needs, and that the other settings fit.
    pub fn validate(&self) -> Result<(), String> {
        self.validate_options()?;
        let url = Url::parse(&self.url).filter(|_| self.url.len() <= URL_BYTES_MAX).ok_or_else(|| {
            format!("the URL must be http://, https://, smtp:// or smtps:// and a host, percent-encoded, and at most {URL_BYTES_MAX} bytes long")
        })?;
        let expected = match self.format {
            Format::Mail => return self.mail_server().map(drop),
            _ if url.is_mail() => "https://HOST/PATH",
            Format::Telegram
                if url.parameter("chat_id").is_none() || !url.path.ends_with("/sendMessage") =>
            {
                "https://api.telegram.org/botTOKEN/sendMessage?chat_id=CHAT"
            }
            Format::PagerDuty if url.parameter("routing_key").is_none() => {
                "https://events.pagerduty.com/v2/enqueue?routing_key=KEY"
            }
            Format::Ntfy if url.topic().is_none() => "https://ntfy.sh/TOPIC",
            Format::DingTalk
                if url.parameter("access_token").is_none() || url.query.contains('?') =>
            {
                "https://oapi.dingtalk.com/robot/send?access_token=TOKEN&secret=SECRET"
            }
            // A secret that is appended with `&` would be sent as a part of the path.
            Format::Feishu if !url.path.contains("/bot/v2/hook/") || url.path.contains('&') => {
                "https://open.feishu.cn/open-apis/bot/v2/hook/TOKEN?secret=SECRET"
            }
            Format::WeCom if url.parameter("key").is_none() || url.parameter(SECRET).is_some() => {
                "https://qyapi.weixin.qq.com/cgi-bin/webhook/send?key=KEY"
            }
            _ => return Ok(()),
        };
        Err(format!("a URL for {} has the form {expected}", self.format))
    }

    /// Returns the part of the URL that may be shown.
    pub fn host(&self) -> &str {
        Url::parse(&self.url).map_or("", |url| url.host())
    }

    /// Hides each word of `text` that is also in the secret parts of the URL. Error pages quote the
    /// path, in any encoding.
    pub(crate) fn redact(&self, text: &str) -> String {
        let is_separator = |c: char| !c.is_ascii_alphanumeric();
        let secret = self.url.replacen(self.host(), "/", 1);
        let secret = secret.split_once("://").map_or(&*secret, |(_, rest)| rest);
        let mut words: BTreeSet<&str> =
            secret.split(is_separator).filter(|word| !word.is_empty()).collect();
        words.retain(|word| self.format != Format::Mail || !["from", "to"].contains(word));
        let is_secret = |word: &str| {
            // The digits of a percent-encoding stick to the next word, on either side.
            let overlaps = |known: &&str| {
                known.len() >= 6 && word.contains(known) || word.len() >= 6 && known.contains(word)
            };
            words.contains(word) || words.iter().any(overlaps)
        };
        let pieces = text.split_inclusive(is_separator).map(|piece| {
            let word = piece.trim_end_matches(is_separator);
            if is_secret(word) { format!("*{}", &piece[word.len()..]) } else { piece.to_owned() }
        });
        pieces.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_follows_the_host() {
        for (url, format) in [
            ("https://hooks.slack.com/services/T/B/x", Format::Slack),
            ("https://DISCORD.com:443/api/webhooks/1/x", Format::Discord),
            ("https://prod-1.westus.logic.azure.com:443/workflows/x?sig=y", Format::Teams),
            ("https://ann:pw@ntfy.sh/x", Format::Ntfy),
            ("https://events.eu.pagerduty.com/v2/enqueue?routing_key=k", Format::PagerDuty),
            ("smtps://slack.com?from=a@b&to=c@d", Format::Mail),
            ("https://hc-ping.com/5bf66975", Format::Heartbeat),
            ("https://notslack.com/slack.com", Format::Webhook),
            ("http://[::1]:8080?x", Format::Webhook),
        ] {
            assert_eq!(
                (Format::detect(url), Receiver::at(url).validate()),
                (format, Ok(())),
                "{url}"
            );
            assert_eq!(format.to_string().parse(), Ok(format));
        }
    }

    #[test]
    fn invalid_url_is_refused_without_being_quoted() {
        for url in [
            "hooks.slack.com/hush",
            "ftp://a/hush",
            "https:///hush",
            "https://a/hush x",
            "https://ann:hush/x@a/",
            "https://api.telegram.org/bothush/sendMessage",
            "https://events.pagerduty.com/hush?routing_key=",
            "https://ntfy.sh/?auth=hush",
            "https://oapi.dingtalk.com/robot/send?secret=hush",
            "https://oapi.dingtalk.com/robot/send?access_token=t?secret=hush",
            "https://open.feishu.cn/open-apis/bot/v2/hook/t&secret=hush",
            "https://qyapi.weixin.qq.com/cgi-bin/webhook/send?key=k&secret=hush",
        ] {
            assert!(Receiver::at(url).validate().is_err_and(|e| !e.contains("hush")), "{url}");
        }
    }

    #[test]
    fn setting_that_would_be_ignored_is_refused() {
        let hook = Receiver::at("http://a/");
        let beat = Receiver::at("https://hc-ping.com/x");
        for receiver in [
            Receiver { period_s: Some(60), ..hook.clone() },
            Receiver { format: Format::Mail, ..hook.clone() },
            Receiver { console_url: Some("https://ann:pw@a/console".into()), ..hook.clone() },
            Receiver { console_url: Some("a/console".into()), ..hook },
            Receiver { period_s: Some(0), ..beat.clone() },
            Receiver { application: Some("shop".into()), ..beat },
            Receiver { format: Format::Slack, ..Receiver::at("smtp://a?from=a@b&to=c@d") },
        ] {
            assert!(receiver.validate().is_err(), "{}", serde_json::json!(receiver));
        }
    }

    #[test]
    fn quoted_url_is_redacted() {
        let receiver =
            Receiver::at("https://ann:pw@chat.example/bot12:AAHsecret/x?sig=a%2Fhunter22");
        assert_eq!(receiver.host(), "chat.example");
        let page = "Cannot POST /bot12%3AAAHsecret/x?sig=a/hunter22 as ann:pw";
        assert_eq!(receiver.redact(page), "Cannot POST /*%*/*?*=*/* as *:*");
    }
}
