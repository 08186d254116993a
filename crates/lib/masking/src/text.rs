//! Strips what could hide a secret from the search for it.

/// Removes colour codes, control characters, and the characters that reverse the text's direction.
pub fn plain(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\x1b' if chars.next_if_eq(&'[').is_some() => {
                while chars.next_if(|c| ('\x20'..='\x3f').contains(c)).is_some() {}
                chars.next_if(|c| ('\x40'..='\x7e').contains(c));
            }
            '\n' | '\t' => out.push(c),
            '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{2028}' | '\u{2029}' => {}
            _ if c.is_control() => {}
            _ => out.push(c),
        }
    }
    out.trim_end().trim_start_matches('\n').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_and_controls_are_removed() {
        assert_eq!(plain("\n\x1b[1;31mred\x1b[0m\r\n\tx\x07\u{202e}y\x1b[\n"), "red\n\txy");
    }
}
