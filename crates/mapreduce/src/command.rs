//! Splits a command line into arguments as Hadoop Streaming does, without a shell.

/// Splits at spaces. Text in single or double quotes is one argument, and a quote inside a word
/// also splits it. Empty arguments are dropped.
pub fn words(line: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut open = None;
    for c in line.chars() {
        let cuts = match (open, c) {
            (None, '\'' | '"') => {
                open = Some(c);
                true
            }
            (Some(quote), _) if quote == c => {
                open = None;
                true
            }
            (None, ' ') => true,
            _ => false,
        };
        match words.last_mut() {
            Some(word) if !cuts => word.push(c),
            _ => words.push(String::new()),
        }
    }
    words.retain(|word| !word.is_empty());
    words
}

#[cfg(test)]
mod tests {
    #[test]
    fn words_as_the_contract_cuts_them() {
        let cases: [(&str, &[&str]); 8] = [
            ("", &[]),
            ("  a  b ", &["a", "b"]),
            ("sh -c 'sort | uniq -c'", &["sh", "-c", "sort | uniq -c"]),
            ("awk \"{print 'x'}\"", &["awk", "{print 'x'}"]),
            ("cut -d'\t' -f1", &["cut", "-d", "\t", "-f1"]),
            ("a '' b", &["a", "b"]),
            ("echo 'it is open", &["echo", "it is open"]),
            ("a\tb $HOME \\n", &["a\tb", "$HOME", "\\n"]),
        ];
        for (line, wanted) in cases {
            assert_eq!(super::words(line), wanted, "{line}");
        }
    }
}
