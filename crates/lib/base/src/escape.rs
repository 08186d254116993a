//! Makes untrusted text safe to show.

/// Escapes control characters in untrusted text, so that it cannot manipulate the terminal.
pub fn printable(text: &str) -> String {
    let needs_escape = |c: char| c.is_control() || is_bidi_control(c);
    text.chars()
        .flat_map(|c| if needs_escape(c) { c.escape_default().collect() } else { vec![c] })
        .collect()
}

/// Matches Unicode's Bidi_Control characters, which reorder text and so can disguise a name.
fn is_bidi_control(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::printable;

    #[test]
    fn control_characters_are_escaped_but_rtl_text_is_not() {
        assert_eq!(printable("a\u{202e}b\u{2066}\x1b[2J\n"), r"a\u{202e}b\u{2066}\u{1b}[2J\n");
        assert_eq!(printable("שלום ä 日本"), "שלום ä 日本");
    }
}
