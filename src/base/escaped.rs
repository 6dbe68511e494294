//! Keeps the text of users from breaking a line, or from commanding a terminal.

use std::fmt::{self, Write};

/// Shows a value with escapes, such as `\n` and `\u{1b}`, in place of its control characters.
///
/// A `tracing` subscriber escapes strings, but writes a field with `%` or `?` as it is. So every
/// such field that can contain text is wrapped in this type.
///
/// Backslashes stay as they are, so a text that is escaped twice does not change again.
///
/// This is unstable: it exists for the companion crates.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<T>(pub T);

impl<T: fmt::Display> fmt::Display for Escaped<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(EscapingWriter(f), "{}", self.0)
    }
}

struct EscapingWriter<W>(W);

impl<W: Write> Write for EscapingWriter<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        text.chars().try_for_each(|character| {
            // These are Unicode's line separators, and the marks that reorder the following text.
            let changes_layout =
                matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
            if character.is_control() || changes_layout {
                write!(self.0, "{}", character.escape_default())
            } else {
                self.0.write_char(character)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_control_characters_are_escaped() {
        for (text, expected) in [
            ("a\r\nb\t\0", r"a\r\nb\t\u{0}"),
            ("\x1b[2J\x7f\u{85}\u{9b}", r"\u{1b}[2J\u{7f}\u{85}\u{9b}"),
            ("\u{2028}\u{202e}\u{2066}", r"\u{2028}\u{202e}\u{2066}"),
            (r#"C:\new "größe" हिन्दी"#, r#"C:\new "größe" हिन्दी"#),
        ] {
            assert_eq!(Escaped(text).to_string(), expected);
            assert_eq!(Escaped(Escaped(text)).to_string(), expected);
        }
    }
}
