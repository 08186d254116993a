//! Sends mail by SMTP.

use lettre::address::Envelope;
use lettre::message::header::{HeaderName, HeaderValue};
use lettre::message::{Mailbox, SinglePart};
use lettre::transport::smtp::authentication::Credentials;
use lettre::transport::smtp::client::{Tls, TlsParameters};
use lettre::transport::smtp::extension::ClientId;
use lettre::{AsyncSmtpTransport, AsyncTransport, Tokio1Executor};
use std::error::Error;
use std::ops::RangeInclusive;
use synod_notify::{Failure, Mail, MailServer, MailTls, Message, Receiver};

/// The replies that refuse an address or a message for good. A refused login (53x) is retried.
const REJECTIONS: RangeInclusive<u16> = 550..=554;

fn compose(server: &MailServer, mail: Mail) -> Result<lettre::Message, Box<dyn Error>> {
    // RFC 3834: this header stops vacation replies.
    let automatic = HeaderName::new_from_ascii_str("Auto-Submitted");
    let mut builder = lettre::Message::builder()
        .from(Mailbox::new(Some("Synod".into()), server.from.parse()?))
        .subject(mail.subject)
        .message_id(Some(mail.id))
        .raw_header(HeaderValue::new(automatic, "auto-generated".into()));
    for address in &server.to {
        builder = builder.to(Mailbox::new(None, address.parse()?));
    }
    if let Some(id) = mail.in_reply_to {
        builder = builder.in_reply_to(id.clone()).references(id);
    }
    Ok(builder.singlepart(SinglePart::plain(mail.body))?)
}

/// Makes one attempt, over new connections. It fails if any address does not get the mail.
pub(crate) async fn send(
    receiver: &Receiver,
    message: &Message,
    console: Option<&str>,
) -> Result<(), Failure> {
    let server = receiver.mail_server().map_err(|e| receiver.failure(&e))?;
    let mail = compose(&server, receiver.mail(&server, message, console))
        .map_err(|e| Failure { is_rejected: true, ..receiver.failure(&e.to_string()) })?;
    let MailServer { host, port, tls, credentials, from, .. } = server;
    let parameters =
        || TlsParameters::new(host.clone()).map_err(|e| receiver.failure(&e.to_string()));
    let tls = match tls {
        MailTls::None => Tls::None,
        MailTls::StartTls => Tls::Required(parameters()?),
        MailTls::Implicit => Tls::Wrapper(parameters()?),
    };
    let mut client =
        AsyncSmtpTransport::<Tokio1Executor>::builder_dangerous(host).port(port).tls(tls);
    // Some relays refuse a greeting with a loopback address, which is the default.
    client =
        client.hello_name(ClientId::Domain(from.rsplit('@').next().unwrap_or_default().into()));
    if let Some((user, password)) = credentials {
        client = client.credentials(Credentials::new(user, password));
    }
    let client = client.build::<Tokio1Executor>();
    let envelope = mail.envelope();
    let text = mail.formatted();
    let describe = |e: lettre::transport::smtp::Error| Failure {
        is_rejected: e.status().is_some_and(|code| REJECTIONS.contains(&u16::from(code))),
        ..receiver.failure(&e.to_string())
    };
    match client.send_raw(envelope, &text).await.map_err(describe) {
        Err(failure) if failure.is_rejected && envelope.to().len() > 1 => {}
        result => return result.map(drop),
    }
    // One unknown address must not keep the mail from the others.
    let mut failures = Vec::new();
    for address in envelope.to() {
        let single = Envelope::new(envelope.from().cloned(), vec![address.clone()]);
        let single = single.map_err(|e| receiver.failure(&e.to_string()))?;
        failures.extend(client.send_raw(&single, &text).await.map_err(describe).err());
    }
    // A failure that may pass is worth repeating the mail, whose ID stays the same.
    failures.into_iter().min_by_key(|failure| failure.is_rejected).map_or(Ok(()), Err)
}
