//! Turns a name into the value of a label of a metric.

use std::fmt::Write;

/// Returns text that differs for different names, also after an exporter has escaped it.
///
/// A name stays as it is, except that `\xNN` replaces each byte of a control character, each byte
/// that is not UTF-8, and each backslash that could be a part of an escape. The exporter for
/// Prometheus takes a backslash before another one, a quote or a newline for an escape, so it would
/// give `a\b` and `a\\b` the same series.
pub fn label_value(name: &[u8]) -> String {
    let mut text = String::with_capacity(name.len());
    for chunk in name.utf8_chunks() {
        let mut characters = chunk.valid().chars().peekable();
        while let Some(character) = characters.next() {
            let is_plain = match character {
                '\\' => {
                    characters.peek().is_some_and(|next| next.is_alphanumeric() && *next != 'x')
                }
                _ => !character.is_control(),
            };
            if is_plain {
                text.push(character);
            } else {
                push_escaped(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            }
        }
        push_escaped(&mut text, chunk.invalid());
    }
    text
}

fn push_escaped(text: &mut String, bytes: &[u8]) {
    for byte in bytes {
        write!(text, "\\x{byte:02x}").expect("a string accepts all text");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_ambiguous_bytes_are_escaped() {
        for name in ["mail", "Zürich 1", "a\"b", r"C:\tls\ca.pem"] {
            assert_eq!(label_value(name.as_bytes()), name);
        }
        assert_eq!(label_value(br"a\\b"), r"a\x5c\b");
        assert_eq!(label_value(b"\n\xff\\xff\\"), r"\x0a\xff\x5cxff\x5c");
    }

    #[test]
    fn all_short_names_have_distinct_values_without_an_escape_of_prometheus() {
        let mut names = vec![Vec::new()];
        let mut values = BTreeSet::new();
        for _ in 0..5 {
            let longer =
                |name: &Vec<u8>| b"\\\"\nx0a\xff".map(|byte| [&name[..], &[byte]].concat());
            names = names.iter().flat_map(longer).collect();
            for value in names.iter().map(|name| label_value(name)) {
                assert!([r"\\", "\\\"", "\n"].iter().all(|part| !value.contains(part)), "{value}");
                assert!(values.insert(value.clone()), "{value}");
            }
        }
    }
}
