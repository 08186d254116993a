//! Reduces an error page to its first words. The result is only ever shown as text, so a page that
//! is misread costs nothing but the quote.

use http::{HeaderMap, header};

const EXCERPT_BYTES_MAX: usize = 200;
/// A run of letters and digits of this length, with a digit, may be a token.
const TOKEN_BYTES_MIN: usize = 16;
/// The beginnings and the ends of the parts that do not hold a page's message.
const SKIPPED: [(&str, &str); 6] = [
    ("<!--", "-->"),
    ("<script", "</script>"),
    ("<style", "</style>"),
    ("<noscript", "</noscript>"),
    ("<svg", "</svg>"),
    ("<nav", "</nav>"),
];
const ENTITIES: [(&str, &str); 8] = [
    ("&nbsp;", " "),
    ("&quot;", "\""),
    ("&#39;", "'"),
    ("&#039;", "'"),
    ("&lt;", "<"),
    ("&gt;", ">"),
    ("&rsaquo;", "›"),
    ("&amp;", "&"),
];

/// Returns whether a response is text, and comes from the service.
pub(super) fn is_quotable(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    text("content-type").is_none_or(|kind| kind.starts_with("text/") || kind.contains("json"))
        && text("proxy-status").is_none_or(|status| !status.starts_with("synod; error"))
        && !headers.contains_key(header::CONTENT_ENCODING)
}

fn without_markup(html: &str) -> String {
    let lower = html.to_ascii_lowercase();
    let mut text = String::new();
    let mut at = 0;
    while let Some(length) = lower[at..].find('<') {
        let tag = &lower[at + length..];
        text.extend([&html[at..at + length], if tag.starts_with("</title") { ": " } else { " " }]);
        let end = SKIPPED.iter().find(|one| tag.starts_with(one.0)).map_or(">", |one| one.1);
        at += length + tag.find(end).map_or(tag.len(), |found| found + end.len());
    }
    ENTITIES.iter().fold(text + &html[at..], |text, &(name, value)| text.replace(name, value))
}

/// Returns the first words in one line, without passwords, tokens and email addresses. No word is cut,
/// so that a notification can still mask the secrets that the cluster knows.
pub(super) fn of_text(text: &str) -> String {
    let is_token =
        |run: &str| run.len() >= TOKEN_BYTES_MIN && run.contains(|c: char| c.is_ascii_digit());
    let mut line = String::new();
    for word in synod_masking::mask(text, &[]).split_whitespace() {
        let is_private =
            word.contains('@') || word.split(|c: char| !c.is_ascii_alphanumeric()).any(is_token);
        let word = if is_private { "***" } else { word };
        if line.len() + word.len() > EXCERPT_BYTES_MAX {
            return line + "…";
        }
        line.extend(word.chars().filter(|c| !c.is_control() && *c != '`').chain([' ']));
    }
    line.trim_matches([' ', ':']).into()
}

pub(super) fn of_body(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let text = if text.contains("</") { without_markup(&text) } else { text.into_owned() };
    let words = Vec::from_iter(text.split_whitespace().take(EXCERPT_BYTES_MAX)).join(" ");
    of_text(&words[..words.floor_char_boundary(10 * EXCERPT_BYTES_MAX)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_becomes_a_short_masked_line() {
        for (page, expected) in [
            (
                "<TITLE>Café</TITLE><style>a>b{}</style>\n<p>Up &amp; down<script>x",
                "Café: Up & down",
            ),
            ("no db://u:p@h\npassword=x `id` 0123456789abcdef", "no *** password=*** id ***"),
            ("1 < 2", "1 < 2"),
            ("", ""),
        ] {
            assert_eq!(of_body(page.as_bytes()), expected);
        }
        assert!(of_body("é ".repeat(999).as_bytes()).len() <= EXCERPT_BYTES_MAX + 4);
    }
}
