//! Converts keys to text that is safe for a terminal, and back.

/// Returns printable characters as they are, a backslash as `\\`, and all other bytes as `\xNN`.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks
        .flat_map(|chunk| [printable(&chunk.valid().replace('\\', r"\\")), hex(chunk.invalid())])
        .collect()
}

/// Replaces the characters that are not printable by `\xNN`.
pub(crate) fn printable(text: &str) -> String {
    let mut out = String::new();
    for c in text.chars() {
        if c.is_ascii_graphic() || c.escape_debug().len() == 1 {
            out.push(c);
        } else {
            out += &hex(c.encode_utf8(&mut [0; 4]).as_bytes());
        }
    }
    out
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect()
}

/// Reverses [`escape`].
pub(crate) fn parse_key(text: &str) -> Result<Vec<u8>, &'static str> {
    const INVALID: &str =
        r"a backslash must begin \\ or \xNN: double it, or pass a value as the standard input";
    let digit = |digit: u8| char::from(digit).to_digit(16).ok_or(INVALID);
    let mut key = Vec::new();
    let mut rest = text.as_bytes();
    loop {
        let (byte, len) = match *rest {
            [] => return Ok(key),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', b'x', high, low, ..] => ((digit(high)? * 16 + digit(low)?).to_le_bytes()[0], 4),
            [b'\\', ..] => return Err(INVALID),
            [byte, ..] => (byte, 1),
        };
        key.push(byte);
        rest = &rest[len..];
    }
}
