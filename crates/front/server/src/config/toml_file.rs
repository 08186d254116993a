//! Reads TOML files as editors save them.

use crate::CliResult;
use serde::de::DeserializeOwned;
use std::path::Path;
use synod_cli_base::toml_text::parse;
use synod_formats::decode_text;

/// Reads and parses a TOML file.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> CliResult<T> {
    let path_text = path.display();
    let bytes = synod_cli_base::input::read_document(path)
        .map_err(|e| format!("cannot read {path_text}: {e}"))?;
    let text = decode_text(&bytes).map_err(|e| format!("{path_text}: {e}"))?;
    parse(&text).map_err(|reason| format!("{path_text}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::PartialSettings;

    #[test]
    fn errors_use_plain_language_and_give_position() {
        for (text, wanted) in [
            ("\nnmae = \"x\"", "line 2 column 1: unknown field \"nmae\"; did you mean \"name\"?"),
            ("name = n1", "line 1 column 8: a string needs quotes around it"),
            ("name = \"a\"\nname = \"b\"", "line 2 column 1: this key is set twice"),
            ("name = 5", "line 1 column 8: expected a string, found 5"),
            ("jobs = \"yes\"", "line 1 column 8: expected true or false, found a string"),
            ("heartbeat-ms = \"5\"", "expected a non-negative whole number, found a string"),
            (r#"data-dir = "C:\data""#, "or use single quotes"),
            ("name: n1", "invalid TOML"),
            ("name = \"n1", "invalid TOML"),
            ("name\u{a0}= \"n1\"", "a no-break space"),
        ] {
            let error = parse::<PartialSettings>(text).err().expect(text);
            assert!(error.contains(wanted), "{text}: {error}");
        }
    }

    #[test]
    fn file_with_bom_crlf_or_utf16_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("synod.toml");
        let text = "name = \"n1\"\r\nheartbeat-ms = 30";
        let utf16: Vec<u8> =
            [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes().to_vec(), format!("\u{feff}{text}\r\n").into_bytes(), utf16] {
            std::fs::write(&path, bytes).unwrap();
            let read: PartialSettings = read(&path).unwrap();
            assert_eq!((read.name.as_deref(), read.heartbeat_ms), (Some("n1"), Some(30)));
        }
        std::fs::write(&path, b"name = \"\xe4\"").unwrap();
        let error = read::<PartialSettings>(&path).err().expect("another encoding");
        assert!(error.contains("synod.toml: line 1 is not UTF-8"), "{error}");
    }
}
