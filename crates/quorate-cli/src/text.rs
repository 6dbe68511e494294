//! Converts keys to text that is safe for a terminal, and back.

/// Returns printable characters as they are, a backslash as `\\`, and all other bytes as `\xNN`.
pub(crate) fn escape(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks
        .flat_map(|chunk| [printable(&chunk.valid().replace('\\', r"\\")), hex(chunk.invalid())])
        .collect()
}

/// Like [`escape`], but also escapes the outer blanks, which the padding of a table would hide.
pub(crate) fn escape_cell(bytes: &[u8]) -> String {
    let (start, rest) = bytes.split_at(bytes.len() - bytes.trim_ascii_start().len());
    let (inner, end) = rest.split_at(rest.trim_ascii_end().len());
    [hex(start), escape(inner), hex(end)].concat()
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

/// Reverses [`escape`] and [`escape_cell`], and `escape_ascii`, which the library uses for keys.
pub(crate) fn unescape(mut rest: &[u8]) -> Result<Vec<u8>, &'static str> {
    const INVALID: &str = r"with --escaped, a backslash must begin \\ or \xNN: double it";
    let digit = |digit: u8| char::from(digit).to_digit(16).ok_or(INVALID);
    let mut bytes = Vec::new();
    loop {
        let (byte, len) = match *rest {
            [] => return Ok(bytes),
            [b'\\', byte @ (b'\\' | b'\'' | b'"'), ..] => (byte, 2),
            [b'\\', b'n', ..] => (b'\n', 2),
            [b'\\', b'r', ..] => (b'\r', 2),
            [b'\\', b't', ..] => (b'\t', 2),
            [b'\\', b'x', high, low, ..] => ((digit(high)? * 16 + digit(low)?).to_le_bytes()[0], 4),
            [b'\\', ..] => return Err(INVALID),
            [byte, ..] => (byte, 1),
        };
        bytes.push(byte);
        rest = &rest[len..];
    }
}
