//! The requests that each kind of receiver takes.

use crate::receiver::Url;
use crate::robot::{Robot, public_url};
use crate::text::{code_block, escape_entities, without_markdown, without_mentions};
use crate::{Finding, Format, Message, MessageKind, Receiver};
use serde_json::{Value, json};
use synod_formats::format_timestamp;

/// The sizes to try for a message's body, bytes. Escaping can make it several times as long.
const BODY_BUDGETS: [usize; 5] = [3_000, 2_000, 1_300, 600, 100];
/// Discord's flag that turns off the previews of links.
const SUPPRESS_EMBEDS: u32 = 1 << 2;
/// The `endsAt` of a firing alert.
const NO_TIME: &str = "0001-01-01T00:00:00Z";

/// A POST request with a JSON body. Both can hold secrets.
pub struct Post {
    pub url: String,
    pub json: String,
}

/// The texts of a message, before they are escaped.
struct Content<'a> {
    message: &'a Message,
    title: String,
    body: String,
    /// The URL of the console's page, or empty.
    link: String,
    /// The same for a finding and its resolution, and for a repeated message.
    id: &'a str,
}

impl Format {
    /// Returns a size of the whole request, in bytes, that keeps each text within the service's limit.
    fn request_bytes_max(self) -> usize {
        match self {
            Format::Discord | Format::WeCom => 2_000,
            // A signature is added later.
            Format::Feishu => 19_000,
            // Slack splits a longer text into several messages, even inside a code block.
            Format::Slack | Format::Telegram | Format::Ntfy => 4_000,
            _ => 20_000,
        }
    }
}

impl Receiver {
    /// Returns the requests that deliver a message; none for mail, for a heartbeat, and for a notice to a
    /// pager. `console` is the default URL of the web console.
    pub fn requests(&self, message: &Message, console: Option<&str>) -> Vec<Post> {
        let console = self.console(console);
        let mut posts = Vec::from_iter(self.request(message, console));
        // A test must not leave an open alert.
        if message.kind == MessageKind::Test && self.format == Format::PagerDuty {
            posts.extend(
                self.request(&Message { kind: MessageKind::Resolved, ..message.clone() }, console),
            );
        }
        posts
    }

    /// Returns the request to send in place of one whose content a robot has rejected: a program's output
    /// may have words or links that it forbids.
    pub fn brief_request(&self, message: &Message) -> Option<Post> {
        Robot::of(self.format)?;

        let details = vec!["The chat has refused the details.".into()];
        let Finding { key, cause, title, page, ending, .. } = message.finding.clone();
        let finding = Finding { key, cause, title, page, ending, details, ..Finding::default() };
        self.request(&Message { finding, ..message.clone() }, None)
    }

    fn request(&self, message: &Message, console: Option<&str>) -> Option<Post> {
        let url = Url::parse(&self.url)?;
        let id = &self.id_of(message);

        // Programs group and route alerts by their titles, which must not change with each count.
        let is_chat = !matches!(self.format, Format::PagerDuty | Format::Webhook);
        let message = &if is_chat { message.with_cause_first() } else { message.clone() };

        let render = |budget| {
            let (body, link) = message.body_and_link(budget, console);
            let content = Content { message, title: message.title(), body, link, id };
            let json = match self.format {
                Format::Slack => slack(&content),
                Format::Discord => discord(&content),
                Format::Teams => teams(&content),
                Format::Telegram => telegram(&content, &url),
                Format::Ntfy => ntfy(&content, &url),
                Format::DingTalk | Format::Feishu | Format::WeCom => {
                    Robot::of(self.format)?.message(&content.title, &content.body, &content.link)
                }
                Format::PagerDuty if message.is_notice() => return None,
                Format::PagerDuty => pagerduty(&content, &url),
                Format::Webhook => webhook(&content, console.unwrap_or_default()),
                Format::Mail | Format::Heartbeat => return None,
            };
            Some(json.to_string())
        };
        let fitting = BODY_BUDGETS
            .into_iter()
            .filter_map(render)
            .find(|json| json.len() <= self.format.request_bytes_max());
        let url = match self.format {
            // Without `wait`, Discord reports success even if it does not save the message.
            Format::Discord if url.parameter("wait").is_none() => {
                format!("{}{}wait=true", self.url, if self.url.contains('?') { '&' } else { '?' })
            }
            Format::Telegram | Format::PagerDuty => format!("{}{}", url.origin, url.path),
            Format::DingTalk | Format::Feishu => public_url(&url),
            // ntfy takes JSON only at its root.
            Format::Ntfy => {
                let root = format!("{}{}/?{}", url.origin, url.topic()?.0, url.query);
                root.trim_end_matches('?').to_owned()
            }
            _ => self.url.clone(),
        };
        Some(Post { url, json: fitting.or_else(|| render(0))? })
    }
}

fn with_link(mut json: Value, field: &str, link: &str) -> Value {
    if !link.is_empty() {
        json[field] = link.into();
    }
    json
}

/// Adds how an incident has ended, for the protocols whose status has one word for all endings.
fn with_ending(mut json: Value, message: &Message) -> Value {
    if let Some(ending) = message.ending() {
        json["ending"] = json!(ending);
    }
    json
}

/// Uses only `text`, which is all that the compatible services have in common.
fn slack(Content { title, body, link, .. }: &Content<'_>) -> Value {
    let text = format!("*{}*{}\n{link}", without_markdown(title), code_block(body));
    json!({ "text": escape_entities(&without_mentions(&text)), "unfurl_links": false })
}

fn discord(Content { title, body, link, .. }: &Content<'_>) -> Value {
    let title = without_markdown(title).replace('<', "\\<");
    json!({
        "content": format!("**{title}**{}\n{link}", code_block(body)),
        "allowed_mentions": { "parse": [] },
        "flags": SUPPRESS_EMBEDS,
    })
}

/// Uses `TextRun`, which unlike `TextBlock` has no Markdown.
fn teams(Content { message, title, body, link, .. }: &Content<'_>) -> Value {
    let block =
        |run: Value| json!({ "type": "RichTextBlock", "spacing": "None", "inlines": [run] });
    let colour = match message.is_alarm() {
        true => "Attention",
        false if message.closing_reason().is_some() => "Default",
        false => "Good",
    };
    let mut blocks = vec![block(
        json!({ "type": "TextRun", "text": title, "weight": "Bolder", "color": colour }),
    )];
    blocks.extend(
        (!body.is_empty())
            .then(|| block(json!({ "type": "TextRun", "text": body, "fontType": "Monospace" }))),
    );
    let open = json!({ "type": "Action.OpenUrl", "title": "Open the console", "url": link });
    let card = json!({
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": blocks,
        "actions": Vec::from_iter((!link.is_empty()).then_some(open)),
        "msteams": { "width": "Full" },
    });
    let attachment = json!({ "contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": null, "content": card });
    json!({ "type": "message", "attachments": [attachment] })
}

fn telegram(Content { title, body, link, .. }: &Content<'_>, url: &Url<'_>) -> Value {
    let title = escape_entities(&without_mentions(title));
    let body = if body.is_empty() {
        String::new()
    } else {
        format!("\n<pre>{}</pre>", escape_entities(body))
    };
    let mut json = json!({
        "chat_id": url.parameter("chat_id").map(|chat| chat.replace("%40", "@")),
        "text": format!("<b>{title}</b>{body}\n{}", escape_entities(link)),
        "parse_mode": "HTML",
        "link_preview_options": { "is_disabled": true },
    });
    if let Some(thread) = url.parameter("message_thread_id").and_then(|id| id.parse::<i64>().ok()) {
        json["message_thread_id"] = thread.into();
    }
    json
}

fn ntfy(Content { message, title, body, link, .. }: &Content<'_>, url: &Url<'_>) -> Value {
    let (priority, tag) = match message.is_alarm() {
        true if message.is_notice() => (2, "information_source"),
        true => (4, "warning"),
        false if message.closing_reason().is_some() => (3, "information_source"),
        false => (3, "white_check_mark"),
    };
    let json = json!({
        "topic": url.topic().map(|(_, topic)| topic),
        "title": title,
        // ntfy replaces an empty message by "triggered".
        "message": if body.is_empty() { title } else { body },
        "priority": priority,
        "tags": [tag],
    });
    with_link(json, "click", link)
}

fn pagerduty(Content { message, title, body, link, id }: &Content<'_>, url: &Url<'_>) -> Value {
    let routing_key = url.parameter("routing_key");
    let finding = &message.finding;
    let severity = match message.kind {
        MessageKind::Resolved if message.closing_reason().is_none() => {
            return json!({ "routing_key": routing_key, "event_action": "resolve", "dedup_key": id });
        }
        MessageKind::Resolved | MessageKind::Test => "info",
        MessageKind::Firing if finding.is_event => "warning",
        MessageKind::Firing | MessageKind::Update => "critical",
    };
    let action = if message.kind == MessageKind::Resolved { "resolve" } else { "trigger" };
    let details = with_ending(json!({ "details": body }), message);
    let json = json!({
        "routing_key": routing_key,
        "event_action": action,
        "dedup_key": id,
        "payload": {
            "summary": title,
            "source": if finding.application.is_empty() { "synod" } else { &finding.application },
            "severity": severity,
            "class": finding.cause,
            "timestamp": format_timestamp(message.since_ms),
            "custom_details": details,
        },
        "client": "Synod",
    });
    with_link(json, "client_url", link)
}

/// Uses the format of `monitor-webhooks`, so that one program can receive both.
fn webhook(Content { message, title, body, link, id }: &Content<'_>, console: &str) -> Value {
    let (status, ends_at) = match message.kind {
        MessageKind::Resolved => ("resolved", format_timestamp(message.until_ms)),
        _ => ("firing", NO_TIME.to_owned()),
    };
    let finding = &message.finding;
    let mut labels = json!({ "alertname": finding.cause, "subject": finding.key });
    if !finding.application.is_empty() {
        labels["application"] = json!(finding.application);
    }
    if message.is_notice() {
        labels["severity"] = json!("info");
    }
    let annotations = with_ending(json!({ "summary": title, "description": body }), message);
    let alert = json!({
        "status": status, "labels": labels, "annotations": annotations,
        "startsAt": format_timestamp(message.since_ms), "endsAt": ends_at,
        "generatorURL": link, "fingerprint": id,
    });
    json!({
        "version": "4", "groupKey": id, "truncatedAlerts": 0, "status": status, "receiver": "synod",
        "groupLabels": labels, "commonLabels": labels, "commonAnnotations": annotations,
        "externalURL": console, "alerts": [alert],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "<!channel> @everyone <@U1> ````` *b* [x](http://y) </pre> & \x1b[31mred";

    fn message(kind: MessageKind, title: &str, output: &str) -> Message {
        let finding = Finding {
            key: "job/web".into(),
            title: title.into(),
            output: output.into(),
            page: "jobs/web".into(),
            ..Finding::default()
        };
        Message { kind, finding, since_ms: 1_709_210_096_000, until_ms: 1_709_210_396_000 }
    }

    fn posts(url: &str, message: &Message) -> Vec<(String, Value)> {
        let posts = Receiver::at(url).requests(message, Some("http://n1/console")).into_iter();
        posts.map(|post| (post.url, serde_json::from_str(&post.json).unwrap())).collect()
    }

    fn json_formats() -> impl Iterator<Item = Format> {
        Format::ALL.into_iter().filter(|f| !matches!(f, Format::Mail | Format::Heartbeat))
    }

    fn hostile(url: &str) -> (String, Value) {
        posts(url, &message(MessageKind::Firing, HOSTILE, HOSTILE)).remove(0)
    }

    #[test]
    fn slack_text_has_no_mention_and_one_code_block() {
        let (_, json) = hostile("https://hooks.slack.com/services/x");
        let text = json["text"].as_str().unwrap();
        assert!(!text.contains(['<', '>', '\x1b']) && !text.contains("@everyone"), "{text}");
        let [title, output, link] = text.split("```").collect::<Vec<_>>()[..] else {
            panic!("{text}")
        };
        assert!(title.matches('*').count() == 2 && !title.contains("]("), "{title}");
        assert!(output.ends_with("*b* [x](http://y) &lt;/pre&gt; &amp; red\n"), "{output}");
        assert_eq!(link, "\nhttp://n1/console#jobs/web");
    }

    #[test]
    fn new_error_pages_nobody() {
        let mut notice = message(MessageKind::Firing, "web has a new error", "");
        notice.finding.cause = crate::NEW_ERROR.into();
        assert!(posts("https://events.pagerduty.com/v2/enqueue?routing_key=k", &notice).is_empty());
        assert_eq!(posts("https://ntfy.sh/alerts", &notice)[0].1["priority"], 2);
        assert_eq!(posts("http://hook/", &notice)[0].1["commonLabels"]["severity"], "info");
    }

    #[test]
    fn harm_without_a_recorded_recovery_is_not_called_resolved() {
        let mut end = message(MessageKind::Resolved, "web is slow", "");
        end.finding.cause = "clients suffer".into();
        assert_eq!(end.title(), "Closed after 5 min, recovery not observed: web is slow");
        let (_, hook) = posts("http://hook/", &end).remove(0);
        assert_eq!(hook["status"], "resolved");
        assert_eq!(hook["alerts"][0]["annotations"]["ending"], "unobserved");
        let (_, page) =
            posts("https://events.pagerduty.com/v2/enqueue?routing_key=k", &end).remove(0);
        assert_eq!(page["event_action"], "resolve");
        assert_eq!(page["payload"]["summary"], end.title());
        assert_eq!(page["payload"]["custom_details"]["ending"], "unobserved");
        end.finding.ending = Some(crate::Ending::Recovered);
        assert_eq!(end.title(), "Resolved after 5 min: web is slow");
    }

    #[test]
    fn alert_or_receiver_whose_record_was_lost_is_closed() {
        for key in ["alert/1", "receiver/pager"] {
            let mut end = message(MessageKind::Resolved, "it fails", "");
            end.finding.key = key.into();
            assert_eq!(end.title(), "Closed after 5 min, recovery not observed: it fails");
            assert_eq!(posts("http://hook/", &end)[0].1["status"], "resolved");
        }
    }

    #[test]
    fn discord_may_mention_nobody() {
        let (url, json) = hostile("https://discord.com/api/webhooks/1/x?thread_id=2");
        assert!(url.ends_with("/x?thread_id=2&wait=true"));
        assert_eq!(json["allowed_mentions"], json!({ "parse": [] }));
        assert_eq!(json["content"].as_str().unwrap().matches("```").count(), 2);
    }

    #[test]
    fn telegram_text_has_only_its_own_tags() {
        let (url, json) =
            hostile("https://api.telegram.org/bot1:x/sendMessage?chat_id=-5&message_thread_id=7");
        assert_eq!(url, "https://api.telegram.org/bot1:x/sendMessage");
        assert_eq!((&json["chat_id"], &json["message_thread_id"]), (&json!("-5"), &json!(7)));
        assert_eq!(json["text"].as_str().unwrap().matches('<').count(), 4);
    }

    #[test]
    fn teams_card_has_no_element_with_markdown() {
        let (_, json) = hostile("https://x.logic.azure.com/workflows/x");
        let blocks = json["attachments"][0]["content"]["body"].as_array().unwrap();
        assert_eq!(
            blocks.iter().filter(|block| block["inlines"][0]["type"] == "TextRun").count(),
            2
        );
        assert!(!json.to_string().contains("\"TextBlock\""));
    }

    #[test]
    fn ntfy_gets_the_topic_in_the_body() {
        let (url, json) = hostile("https://ann:pw@ntfy.sh/alerts?auth=x");
        assert_eq!((&*url, &json["topic"]), ("https://ann:pw@ntfy.sh/?auth=x", &json!("alerts")));
    }

    #[test]
    fn formats_without_markup_get_the_text_as_it_is() {
        let text = HOSTILE.replace("\x1b[31m", "");
        for (url, title, body) in [
            ("https://ntfy.sh/alerts", "/title", "/message"),
            (
                "https://events.pagerduty.com/v2/enqueue?routing_key=k",
                "/payload/summary",
                "/payload/custom_details/details",
            ),
            ("http://hook/", "/commonAnnotations/summary", "/commonAnnotations/description"),
        ] {
            let (_, json) = hostile(url);
            assert_eq!(json.pointer(title), Some(&json!(text)), "{url}");
            assert!(json.pointer(body).unwrap().as_str().unwrap().ends_with(&text), "{url}");
            assert_eq!(json.get("markdown"), None);
        }
    }

    #[test]
    fn message_links_only_to_a_console_that_can_be_opened() {
        let message = message(MessageKind::Firing, "web is down", "");
        for format in json_formats() {
            let mut receiver = Receiver { format, ..Receiver::at("http://h/t") };
            let json = receiver.requests(&message, None).remove(0).json;
            assert!(json.contains("`synod console jobs/web` opens its page"), "{json}");
            assert!(!json.contains("OpenUrl") && !json.contains("client_url"), "{json}");
            receiver.console_url = Some("https://ops/console".into());
            let json = receiver.requests(&message, Some("http://n1/console")).remove(0).json;
            assert!(json.contains("https://ops/console#jobs/web") && !json.contains("//n1"));
        }
    }

    #[test]
    fn pagerduty_resolves_what_it_triggered() {
        let url = "https://events.pagerduty.com/v2/enqueue?routing_key=k";
        let [(to, trigger), (_, resolve)] = &posts(url, &Message::test("pager", None, 5))[..]
        else {
            panic!()
        };
        assert_eq!(
            (&**to, &trigger["routing_key"]),
            ("https://events.pagerduty.com/v2/enqueue", &json!("k"))
        );
        assert_eq!(
            (&trigger["event_action"], &resolve["event_action"]),
            (&json!("trigger"), &json!("resolve"))
        );
        assert_eq!(trigger["dedup_key"], resolve["dedup_key"]);
    }

    #[test]
    fn webhook_resolution_has_its_times() {
        let (_, json) =
            posts("http://hook/", &message(MessageKind::Resolved, "web is down", "")).remove(0);
        let alert = &json["alerts"][0];
        assert_eq!(
            (&alert["startsAt"], &alert["endsAt"]),
            (&json!("2024-02-29T12:34:56Z"), &json!("2024-02-29T12:39:56Z"))
        );
        assert_eq!(alert["annotations"]["summary"], "Resolved after 5 min: web is down");
    }

    #[test]
    fn long_output_fits_every_format_and_keeps_its_end() {
        for (format, filler) in
            json_formats().flat_map(|f| ["&", "\"", "\u{1f525}", " @"].map(|c| (f, c)))
        {
            let receiver = Receiver { format, ..Receiver::at("http://h/t/sendMessage?chat_id=1") };
            let long = filler.repeat(9_000) + "the error";
            let post = receiver
                .requests(&message(MessageKind::Firing, &long, &long), Some("http://n1/console"))
                .remove(0);
            assert!(post.json.len() <= format.request_bytes_max(), "{format} {filler}");
            assert!(post.json.contains("the error"), "{format} {filler}");
            // PagerDuty's limit on a summary.
            assert!(message(MessageKind::Resolved, &long, "").title().len() <= 1_024);
        }
    }

    #[test]
    fn remedy_arrives_whole_or_not_at_all() {
        for format in json_formats() {
            let receiver = Receiver { format, ..Receiver::at("http://h/t/sendMessage?chat_id=1") };
            let send = |remedy: &str| {
                let mut message = message(MessageKind::Firing, "db is down", &"o".repeat(9_000));
                message.finding.details = vec!["d".repeat(9_000)];
                message.finding.remedy = remedy.into();
                let json = receiver.requests(&message, None).remove(0).json;
                assert!(json.len() <= format.request_bytes_max(), "{format}");
                json
            };
            let remedy = "erase it, ".repeat(100) + "which loses everything";
            assert!(send(&remedy).contains(&remedy), "{format}");
            let json = send(&remedy.repeat(9));
            assert!(!json.contains("erase") && json.contains("`synod explain`"), "{format}");
        }
    }
}
