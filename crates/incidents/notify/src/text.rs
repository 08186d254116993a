//! Makes untrusted text safe for each kind of markup.

const ELLIPSIS: &str = "...";
const ZERO_WIDTH_SPACE: char = '\u{200b}';

/// Returns at most `max` bytes from the start.
pub(crate) fn head(text: &str, max: usize) -> String {
    if text.len() <= max {
        return text.to_owned();
    }
    format!("{}{ELLIPSIS}", &text[..text.floor_char_boundary(max.saturating_sub(ELLIPSIS.len()))])
}

/// Returns a remedy whole, or says where to find it. A part could have a command without its warning.
pub(crate) fn whole_remedy(remedy: &str, max: usize) -> String {
    const POINTER: &str = "the advice is too long to show here; `synod explain` prints it";
    if remedy.len() <= max.max(POINTER.len()) { remedy.into() } else { POINTER.into() }
}

/// Returns at most `max` bytes from the end.
pub(crate) fn tail(text: &str, max: usize) -> String {
    if text.len() <= max {
        return text.to_owned();
    }
    let start = text.len() - max.saturating_sub(ELLIPSIS.len());
    format!("{ELLIPSIS}{}", &text[text.ceil_char_boundary(start)..])
}

/// Escapes the three characters that Slack and Telegram's HTML treat as markup.
pub(crate) fn escape_entities(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Maps each character, given whether its neighbours are ASCII letters or digits.
fn rewrite(text: &str, mut write: impl FnMut(&mut String, char, (bool, bool))) -> String {
    let mut out = String::new();
    let mut chars = text.chars().peekable();
    let mut follows_word = false;
    while let Some(c) = chars.next() {
        write(&mut out, c, (follows_word, chars.peek().is_some_and(char::is_ascii_alphanumeric)));
        follows_word = c.is_ascii_alphanumeric();
    }
    out
}

/// Breaks up `@name`, which Mattermost, Rocket.Chat and Telegram take for a mention in plain text.
pub(crate) fn without_mentions(text: &str) -> String {
    rewrite(text, |out, c, (follows_word, _)| {
        out.push(c);
        out.extend((c == '@' && !follows_word).then_some(ZERO_WIDTH_SPACE));
    })
}

/// Breaks up `<at>`, `<@name>`, `@name` and `[text](url)`, which group robots interpret in plain text.
pub(crate) fn without_tags(text: &str) -> String {
    let text = without_mentions(text).replace('<', &format!("<{ZERO_WIDTH_SPACE}"));
    text.replace("](", &format!("]{ZERO_WIDTH_SPACE}("))
}

/// Replaces the characters of inline Markdown by similar ones, because Slack has no escapes for them.
pub(crate) fn without_markdown(text: &str) -> String {
    rewrite(text, |out, c, neighbours| {
        out.push(match c {
            '*' => '\u{2217}',
            '_' if neighbours != (true, true) => '\u{ff3f}',
            '~' => '\u{223c}',
            '|' => '\u{2223}',
            '\\' => '\u{2216}',
            '`' => '\'',
            '[' => '(',
            ']' => ')',
            _ => c,
        });
    })
}

/// Returns a Markdown code block that `text` cannot end. Empty text needs none.
pub(crate) fn code_block(text: &str) -> String {
    if text.is_empty() {
        String::new()
    } else {
        format!("\n```\n{}\n```", text.replace("``", "''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_between_characters() {
        assert_eq!((head("ééééé", 8), tail("ééééa", 7)), ("éé...".into(), "...éa".into()));
        assert_eq!((head("abc", 3), tail("abcd", 0)), ("abc".into(), "...".into()));
    }

    #[test]
    fn addresses_and_identifiers_stay_as_they_are() {
        assert_eq!(without_mentions("ann@db @here"), "ann@db @\u{200b}here");
        assert_eq!(without_markdown("my_app _x [a](b)"), "my_app \u{ff3f}x (a)(b)");
    }
}
