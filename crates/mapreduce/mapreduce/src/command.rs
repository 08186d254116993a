//! Splits a command line into arguments as Hadoop Streaming does, without a shell.

/// Splits at spaces. Text in single or double quotes is one argument, and a quote inside a word
/// also splits it. Empty arguments are dropped.
pub fn split_command(line: &str) -> Vec<String> {
    let mut args = vec![String::new()];
    let mut open_quote = None;
    for c in line.chars() {
        let ends_arg = match (open_quote, c) {
            (None, '\'' | '"') => {
                open_quote = Some(c);
                true
            }
            (Some(quote), _) if quote == c => {
                open_quote = None;
                true
            }
            (None, ' ') => true,
            _ => false,
        };
        match args.last_mut() {
            Some(arg) if !ends_arg => arg.push(c),
            _ => args.push(String::new()),
        }
    }
    args.retain(|arg| !arg.is_empty());
    args
}

#[cfg(test)]
mod tests {
    #[test]
    fn command_line_is_split_as_specified() {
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
            assert_eq!(super::split_command(line), wanted, "{line}");
        }
    }
}
