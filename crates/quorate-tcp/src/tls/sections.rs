//! Splits a file in the PEM format into its sections, and refuses it unless each one is readable.
//!
//! The parsers of rustls and of the crate `pem` skip a section whose marker they miss, as after a
//! missing newline or at a cut. A skipped revocation list admits a revoked client, so this module
//! finds the markers for all readers. Blanks, line ends and byte order marks have no meaning. Text
//! can stand between the sections, and a line that begins with `#` there is a comment.

use std::path::Path;

use pem::Pem;

use super::bundle::{CLIENTS_AUTHORITY, MEMBERS_AUTHORITY};

/// The path and the content of a file.
pub(super) type FileContent<'a> = (&'a Path, &'a [u8]);

pub(super) const CERTIFICATE: &str = "CERTIFICATE";
pub(super) const REVOCATION_LIST: &str = "X509 CRL";

/// The known labels. A section with another label could be meant to trust or revoke a certificate.
const LABELS: [&str; 5] =
    [CERTIFICATE, REVOCATION_LIST, "CERTIFICATE REQUEST", MEMBERS_AUTHORITY, CLIENTS_AUTHORITY];
/// The ends of further known labels, which begin with an algorithm.
const LABEL_ENDS: [&str; 3] = ["PRIVATE KEY", "PUBLIC KEY", "PARAMETERS"];

/// Longer text is no label. It could be a key after a broken marker, so no message shows it.
const MAX_LABEL_BYTES: usize = 48;

const DASHES: &str = "-----";
const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";

/// Returns all sections of a file, or none if it is in another format, such as DER.
///
/// # Errors
///
/// If a part of the file is unreadable. The text continues a sentence whose subject is the file.
pub fn parse_sections(content: &[u8]) -> Result<Vec<Pem>, String> {
    let text = String::from_utf8_lossy(content).replace('\u{feff}', "").replace("\r\n", "\n");
    // C ends a string with the first character, and `copy` on Windows ends a file with the second.
    let text = text.trim_end_matches(['\0', '\x1a']);
    if text.contains("-\0-\0") {
        return Err("has text in UTF-16 instead of UTF-8".to_owned());
    }
    if text.contains(|found: char| found.is_ascii_control() && !found.is_whitespace()) {
        if text.contains(DASHES) {
            return Err("has binary data beside text in the PEM format".to_owned());
        }
        return Ok(Vec::new());
    }
    let mut reader = SectionReader::default();
    for (line, number) in text.split(['\n', '\r']).zip(1..) {
        let mut rest = line;
        while !rest.is_empty() {
            rest = reader.read(rest.trim(), number)?;
        }
    }
    reader.open.map_or(Ok(reader.sections), |open| Err(open.lacks_end()))
}

/// Like [`parse_sections`], with an error that names the file and the remedy.
pub(super) fn sections_of((path, content): FileContent<'_>) -> Result<Vec<Pem>, String> {
    parse_sections(content)
        .map_err(|problem| format!("{} {problem}: replace the file", path.display()))
}

/// Returns the contents of the sections with this label.
pub(super) fn with_label<'a>(sections: &'a [Pem], label: &str) -> impl Iterator<Item = &'a [u8]> {
    sections.iter().filter(move |section| section.tag() == label).map(Pem::contents)
}

/// Returns the key whose label has this end, such as `PRIVATE KEY`, if the file has one.
///
/// # Errors
///
/// If there are several. The text continues a sentence whose subject is the file.
pub fn find_key<'a>(sections: &'a [Pem], label_end: &str) -> Result<Option<&'a Pem>, String> {
    let keys = Vec::from_iter(sections.iter().filter(|section| section.tag().ends_with(label_end)));
    if keys.len() > 1 {
        return Err(format!("has {} keys: keep only the one in use", keys.len()));
    }
    Ok(keys.first().copied())
}

#[derive(Default)]
struct SectionReader<'a> {
    sections: Vec<Pem>,
    open: Option<OpenSection<'a>>,
}

impl<'a> SectionReader<'a> {
    /// Reads a part of a line up to the end of its first marker, and returns the rest.
    fn read(&mut self, text: &'a str, line: usize) -> Result<&'a str, String> {
        if self.open.is_none() && text.starts_with('#') {
            return Ok("");
        }
        let malformed = || format!("has a malformed marker in line {line}");
        let start = [BEGIN, END].into_iter().filter_map(|marker| text.find(marker)).min();
        let (before, marker) = text.split_at(start.unwrap_or(text.len()));
        match &mut self.open {
            Some(open) => open.base64.push_str(before),
            None if resembles_marker(before) => return Err(malformed()),
            None => {}
        }
        let Some((_, after)) = marker.split_once(' ') else { return Ok("") };
        let split = after.split_once(DASHES).filter(|(label, _)| label.len() <= MAX_LABEL_BYTES);
        let (label, rest) = split.ok_or_else(malformed)?;
        match self.open.take() {
            Some(open) if marker.starts_with(END) && open.label == label => {
                self.sections.push(open.decode()?);
            }
            Some(open) => return Err(open.lacks_end()),
            None if marker.starts_with(END) => {
                return Err(format!(
                    "is incomplete: the section that ends in line {line} has no line BEGIN"
                ));
            }
            None if !before.is_empty() => {
                return Err(format!("has text before a marker in line {line}"));
            }
            None if !is_known(label) => {
                return Err(format!("has the unknown label {label:?} in line {line}"));
            }
            None => self.open = Some(OpenSection { label, line, base64: String::new() }),
        }
        Ok(rest)
    }
}

/// A section whose end the reader has not reached.
struct OpenSection<'a> {
    label: &'a str,
    line: usize,
    base64: String,
}

impl OpenSection<'_> {
    fn decode(self) -> Result<Pem, String> {
        let Self { label, line, base64 } = self;
        // The error of the parser would quote a part of a key.
        pem::parse(format!("{BEGIN}{label}{DASHES}\n{base64}\n{END}{label}{DASHES}")).map_err(
            |_| {
                format!(
                    "is corrupt or encrypted: the section from line {line} on is not valid base64"
                )
            },
        )
    }

    fn lacks_end(&self) -> String {
        format!("is incomplete: the section from line {} on has no line END", self.line)
    }
}

fn is_known(label: &str) -> bool {
    LABELS.contains(&label) || LABEL_ENDS.iter().any(|end| label.ends_with(end))
}

/// Returns whether text between sections is a marker that was cut, or changed by a word processor.
fn resembles_marker(text: &str) -> bool {
    let text = text.replace(['\u{2013}', '\u{2014}'], "--").to_ascii_uppercase();
    let is_cut = text.len() > DASHES.len() && BEGIN.starts_with(&text);
    is_cut || text.contains("--BEGIN") || text.contains("--END ")
}
