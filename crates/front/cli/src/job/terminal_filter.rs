//! Keeps a program's output from controlling the reader's terminal. Only colours pass.

/// The longest colour sequence that is recognised.
const COLOUR_BYTES_MAX: usize = 64;

/// Filters a stream whose chunks may end within a character or a sequence.
pub(super) struct TerminalFilter {
    partial_character: Vec<u8>,
    /// The beginning of what may be a colour.
    sequence: String,
}

impl TerminalFilter {
    pub const fn new() -> TerminalFilter {
        TerminalFilter { partial_character: Vec::new(), sequence: String::new() }
    }

    pub fn filter(&mut self, bytes: &[u8]) -> String {
        let mut input = std::mem::take(&mut self.partial_character);
        input.extend_from_slice(bytes);
        let undecoded = input.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
        self.partial_character = input.split_off(input.len() - undecoded);

        let mut shown = String::new();
        for character in String::from_utf8_lossy(&input).chars() {
            self.push(character, &mut shown);
        }
        shown
    }

    fn push(&mut self, character: char, shown: &mut String) {
        match (self.sequence.len(), character) {
            (0, '\x1b') | (1, '[') | (2..COLOUR_BYTES_MAX, '0'..='9' | ';' | ':') => {
                self.sequence.push(character)
            }
            (2.., 'm') => {
                shown.push_str(&std::mem::take(&mut self.sequence));
                shown.push('m');
            }
            // It would let a line overwrite its own prefix.
            (0, '\r') => {}
            (0, '\n' | '\t') => shown.push(character),
            (0, _) if character.is_control() => shown.extend(character.escape_default()),
            (0, _) => shown.push(character),
            _ => {
                shown.extend(std::mem::take(&mut self.sequence).escape_default());
                self.push(character, shown);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_colours_pass_wherever_a_chunk_ends() {
        let text = "\x1b[1;31mé\x1b[m\t\x1b]52;c;eA\x07\x1b[2J\u{9b}\x1b[>4m\r\n";
        let expected = "\x1b[1;31mé\x1b[m\t\\u{1b}]52;c;eA\\u{7}\\u{1b}[2J\\u{9b}\\u{1b}[>4m\n";

        for size in 1..=text.len() {
            let mut filter = TerminalFilter::new();
            let chunks = text.as_bytes().chunks(size).map(|chunk| filter.filter(chunk));
            assert_eq!(String::from_iter(chunks), expected);
        }
    }
}
