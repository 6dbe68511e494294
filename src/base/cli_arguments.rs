//! Writes names as arguments of the CLI, for the commands that alarms and the dashboard suggest.
//!
//! Any client can choose the name of a queue, and an operator pastes the command into a shell.

/// A longer name is replaced by a placeholder, which bounds the size of an alarm.
const MAX_NAME_BYTES: usize = 128;

/// Returns the arguments with which the CLI selects a queue or a schedule.
pub fn cli_arguments(scope: &[u8], name: &[u8]) -> String {
    let mut arguments = shell_word(name, "NAME");
    if !scope.is_empty() {
        arguments = format!("{arguments} --scope {}", shell_word(scope, "PREFIX"));
    }
    if arguments.contains(r"\x") {
        arguments.push_str(" --escaped");
    }
    arguments
}

fn shell_word(name: &[u8], placeholder: &str) -> String {
    if name.len() > MAX_NAME_BYTES {
        return placeholder.to_owned();
    }
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!(r"\x{byte:02x}")));
    let mut word = String::new();
    for chunk in name.utf8_chunks() {
        for character in chunk.valid().chars() {
            // A backtick would end the command within a remedy, and a leading dash is an option.
            // Shells disagree about a backslash in quotes, which `escape_debug` catches.
            let is_special = character == '`' || (character == '-' && word.is_empty());
            match character {
                '\'' => word += r"'\''",
                '"' => word.push(character),
                _ if !is_special && character.escape_debug().len() == 1 => word.push(character),
                _ => word += &hex(character.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        word += &hex(chunk.invalid());
    }
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./:".contains(&byte);
    if !word.is_empty() && word.bytes().all(is_plain) { word } else { format!("'{word}'") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_becomes_one_word_of_a_shell() {
        let cases: [(&[u8], &[u8], &str); 8] = [
            (b"eu/", b"a-b", "a-b --scope eu/"),
            (b"", b"", "''"),
            (b"", "größe \"2\"".as_bytes(), "'größe \"2\"'"),
            (b"", b"it's $(id)", r"'it'\''s $(id)'"),
            (b"", b"--all", r"'\x2d-all' --escaped"),
            (b"", b"`\\x\n\x1b\xff", r"'\x60\x5cx\x0a\x1b\xff' --escaped"),
            (b"a\\", b"b c", r"'b c' --scope 'a\x5c' --escaped"),
            (&[b'a'; 129], &[b'a'; 129], "NAME --scope PREFIX"),
        ];
        for (scope, name, expected) in cases {
            assert_eq!(cli_arguments(scope, name), expected);
        }
    }
}
