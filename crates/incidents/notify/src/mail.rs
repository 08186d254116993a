//! Mail: the settings in an `smtp://` or `smtps://` URL, and the texts of a message.

use crate::receiver::Url;
use crate::{Message, MessageKind, Receiver};
use core::net::IpAddr;
use percent_encoding::percent_decode_str;

const BODY_BYTES_MAX: usize = 10_000;
const RECIPIENTS_MAX: usize = 20;
const FORM: &str = "smtp://USER:PASSWORD@HOST:PORT?from=ADDRESS&to=ADDRESS,ADDRESS";

/// How the connection to a mail server is protected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MailTls {
    None,
    /// STARTTLS, without which nothing is sent.
    StartTls,
    /// TLS from the first byte.
    Implicit,
}

/// The settings in a receiver's URL. It has no `Debug`, which would print the password.
pub struct MailServer {
    pub host: String,
    pub port: u16,
    pub tls: MailTls,
    /// The user and the password.
    pub credentials: Option<(String, String)>,
    pub from: String,
    pub to: Vec<String>,
}

/// A message in plain text.
pub struct Mail {
    /// One line.
    pub subject: String,
    pub body: String,
    /// The `Message-ID`. A repeated message has the same, so mail programs show it once.
    pub id: String,
    /// The `Message-ID` of the message that it follows.
    pub in_reply_to: Option<String>,
}

fn decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

fn is_address(text: &str) -> bool {
    let is_made_of = |part: &str, others: &str| {
        part.split('.').all(|word| {
            !word.is_empty()
                && word.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
        })
    };
    text.split_once('@')
        .is_some_and(|(user, domain)| is_made_of(user, "_+-='") && is_made_of(domain, "-"))
}

impl Receiver {
    /// Parses the URL of a mail server. The error quotes no part of it.
    pub fn mail_server(&self) -> Result<MailServer, String> {
        let malformed = || format!("a URL for mail has the form {FORM}");
        let url = Url::parse(&self.url).filter(Url::is_mail).ok_or_else(malformed)?;
        let mut from = Vec::new();
        let mut to = Vec::new();
        let mut is_plain = false;
        for pair in url.query.split('&') {
            match pair.split_once('=') {
                Some(("from", address)) => from.push(decode(address)),
                Some(("to", addresses)) => to.extend(decode(addresses).split(',').map(Into::into)),
                Some(("tls", "none")) if self.url.starts_with("smtp:") => is_plain = true,
                _ => return Err(malformed()),
            }
        }
        let is_valid = from.len() == 1 && from.iter().chain(&to).all(|one| is_address(one));
        if !is_valid || to.is_empty() || url.path.len() > 1 {
            return Err(malformed());
        }
        if to.len() > RECIPIENTS_MAX {
            return Err(format!("a receiver can have {RECIPIENTS_MAX} addresses"));
        }
        let (host, port) = match url.host().rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()),
            _ => (url.host(), None),
        };
        let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
        let is_loopback =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        let (scheme, authority) = url.origin.split_once("://").ok_or_else(malformed)?;
        let login = authority.rsplit_once('@').map(|(login, _)| login.split_once(':'));
        let credentials = login.map(|login| login.ok_or_else(malformed)).transpose()?;
        if is_plain && credentials.is_some() && !is_loopback {
            return Err("a password needs TLS, except on loopback: remove tls=none".into());
        }
        let (tls, default_port) = match scheme {
            "smtps" => (MailTls::Implicit, 465),
            _ if is_plain || is_loopback => (MailTls::None, 25),
            _ => (MailTls::StartTls, 587),
        };
        Ok(MailServer {
            host,
            port: port.unwrap_or(default_port),
            tls,
            credentials: credentials.map(|(user, password)| (decode(user), decode(password))),
            from: from.remove(0),
            to,
        })
    }

    /// Returns the texts of a mail. `console` is the default URL of the web console.
    pub fn mail(&self, server: &MailServer, message: &Message, console: Option<&str>) -> Mail {
        let (body, link) = message.body_and_link(BODY_BYTES_MAX, self.console(console));
        let title = message.title();
        let kind = match message.kind {
            MessageKind::Firing | MessageKind::Test => "firing".to_owned(),
            // Readers drop a mail whose ID they know, and an incident may have several updates.
            MessageKind::Update => {
                format!("update{:08x}", synod_base::hash64(&[body.as_bytes()]) as u32)
            }
            MessageKind::Resolved => "resolved".to_owned(),
        };
        let domain = server.from.rsplit('@').next().unwrap_or_default();
        let id =
            |kind: &str| format!("<{}.{}.{kind}@{domain}>", self.id_of(message), message.since_ms);
        let parts = [&*title, &body, &link].into_iter().filter(|part| !part.is_empty());
        Mail {
            // A reader would decode `=?utf-8?q?...?=` to any text, with line breaks too.
            subject: format!("[Synod] {}", title.replace("=?", "= ?").replace('\t', " ")),
            body: parts.collect::<Vec<_>>().join("\n\n") + "\n",
            id: id(&kind),
            in_reply_to: (kind != "firing").then(|| id("firing")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Finding;

    fn server(origin: &str, more: &str) -> Result<MailServer, String> {
        Receiver::at(&format!("{origin}?from=a@b.example&to=c+d@e,f%40g{more}")).mail_server()
    }

    #[test]
    fn password_travels_in_clear_text_only_on_loopback() {
        for (origin, more, expected) in [
            ("smtp://ann:hush@mail.example", "", Some((587, MailTls::StartTls))),
            ("smtp://127.0.0.1.example:25", "", Some((25, MailTls::StartTls))),
            ("smtps://ann:hush@[::1]", "", Some((465, MailTls::Implicit))),
            ("smtp://ann:hush@[::1]:2525/", "", Some((2525, MailTls::None))),
            ("smtp://relay", "&tls=none", Some((25, MailTls::None))),
            ("smtp://ann:hush@relay", "&tls=none", None),
            ("smtp://localhost:hush@relay", "&tls=none", None),
            ("smtps://relay", "&tls=none", None),
            ("smtp://hush@relay", "", None),
            ("smtp://relay", "&cc=hush@b", None),
            ("smtp://relay", "&from=hush@b", None),
            ("smtp://relay", "&to=hush@b%0D%0ADATA", None),
        ] {
            let result = server(origin, more).map(|server| (server.port, server.tls));
            assert_eq!(result.clone().ok(), expected, "{origin}{more}");
            assert!(!result.is_err_and(|error| error.contains("hush")));
        }
        let parsed = server("smtp://a%40b:p%2F:w@relay", "").unwrap();
        assert_eq!(parsed.credentials, Some(("a@b".into(), "p/:w".into())));
        assert_eq!(parsed.to, ["c+d@e", "f@g"]);
    }

    #[test]
    fn each_update_has_an_id_of_its_own() {
        let server = server("smtp://relay", "").unwrap();
        let [first, second] = ["KeyError", "TypeError"].map(|error| {
            let finding = Finding { details: vec![error.into()], ..Finding::default() };
            let update = Message { kind: MessageKind::Update, finding, since_ms: 1, until_ms: 2 };
            Receiver::at("").mail(&server, &update, None)
        });
        assert!(first.id != second.id && first.in_reply_to == second.in_reply_to);
    }

    #[test]
    fn subject_is_one_line_and_the_resolution_is_a_reply() {
        let title = "a\r\nBcc: x@y =?utf-8?q?=0A?=".into();
        let finding = Finding { title, ..Finding::default() };
        let firing = Message { kind: MessageKind::Firing, finding, since_ms: 1, until_ms: 2 };
        let resolved = Message { kind: MessageKind::Resolved, until_ms: 9, ..firing.clone() };
        let server = server("smtp://relay", "").unwrap();
        let [first, second] = [firing, resolved].map(|m| Receiver::at("").mail(&server, &m, None));
        assert_eq!(first.subject, "[Synod] a Bcc: x@y = ?utf-8?q?=0A?=");
        assert!(second.in_reply_to == Some(first.id.clone()) && second.id != first.id);
    }
}
