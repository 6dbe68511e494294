//! Each kind of PEM file, in the forms in which editors, shells and templates leave it.

use std::fmt::Write;

use super::authorities::{Authorities, encode_sections};
use super::files::{CertificateFiles, read_file};
use super::{CLIENTS_AUTHORITY, CertificateHolder, MEMBERS, TlsOptions};
use crate::test_kit::TestAuthority;

/// Makes a file from its clean beginning and its clean last section.
type Form = fn(&str, &str) -> Vec<u8>;

const BOM: char = '\u{feff}';

/// The forms that mean the same as the clean file.
const ACCEPTED: [(&str, Form); 13] = [
    ("no newline between", |a, b| format!("{}{b}", a.trim_end()).into()),
    ("no last newline", |a, b| format!("{a}{}", b.trim_end()).into()),
    ("CRLF", |a, b| format!("{a}{b}").replace('\n', "\r\n").into()),
    ("CR", |a, b| format!("{a}{b}").replace('\n', "\r").into()),
    ("byte order marks", |a, b| format!("{BOM}{a}{BOM}{b}").into()),
    ("indented", |a, b| format!("{a}{}", prefix_lines(" \t", b)).into()),
    ("blanks at line ends", |a, b| format!("{a}{b}").replace('\n', " \t\n").into()),
    ("empty lines", |a, b| format!("{a}{b}").replace('\n', "\n\n").into()),
    ("one line", |a, b| format!("{a}{b}").replace('\n', " ").into()),
    ("text between", |a, b| format!("subject=CN = a\n{a}---\nBag Attributes\n{b}=====\n").into()),
    ("Latin-1 between", |a, b| [a.as_bytes(), b"Z\xfcrich\n", b.as_bytes()].concat()),
    ("a section in a comment", |a, b| format!("{}{a}{b}", prefix_lines("# ", b)).into()),
    ("the end of a C string", |a, b| format!("{a}{b}\0").into()),
];

/// The forms that are refused, each with a part of the message.
const REFUSED: [(&str, Form); 13] = [
    ("has no line END", |a, b| format!("{a}{}", b.split_at(b.len() / 2).0).into()),
    ("has no line END", |a, b| format!("{}\n{a}{b}", b.split_at(b.len() / 2).0).into()),
    ("has no line BEGIN", |a, b| format!("{a}{}", b.split_at(b.len() / 2).1).into()),
    ("has no line BEGIN", |a, b| format!("{a}#{b}").into()),
    ("malformed marker", |a, b| format!("{a}{}", b.split_at(8).0).into()),
    ("malformed marker", |a, b| format!("{a}{}", b.split_at(1).1).into()),
    ("malformed marker", |a, b| format!("{a}{}", b.replace("-----", "\u{2014}\u{2013}")).into()),
    ("malformed marker", |a, b| format!("{a}{}", b.to_lowercase()).into()),
    ("text before a marker", |a, b| format!("{a}{}", prefix_lines("> ", b)).into()),
    ("not valid base64", |a, b| format!("{a}{}", b.replace('\n', "\\n")).into()),
    ("unknown label", |a, b| format!("{a}{}", b.replace("-----\n", " V2-----\n")).into()),
    ("binary data", |a, b| [a.as_bytes(), pem::parse(b).unwrap().contents()].concat()),
    ("UTF-16", |a, b| {
        a.bytes().chain(b.encode_utf16().flat_map(u16::to_le_bytes)).collect::<Vec<_>>()
    }),
];

fn prefix_lines(prefix: &str, text: &str) -> String {
    text.lines().fold(String::new(), |mut all, line| {
        writeln!(all, "{prefix}{line}").unwrap();
        all
    })
}

/// Checks all forms of a clean file. `read` returns a description of all that the file has set.
fn check_forms(clean: &str, read: impl Fn(&[u8]) -> Result<String, String>) {
    let (first, last) = clean.split_at(clean.rfind("-----BEGIN").unwrap());
    let expected = Ok(read(clean.as_bytes()).unwrap());
    assert_ne!(read(first.as_bytes()), expected, "the last section has no effect");
    let mut failures = Vec::new();
    for (name, form) in ACCEPTED {
        let result = read(&form(first, last));
        if result != expected {
            failures.push(format!("{name}: {:?}", result.map(|_| "another content")));
        }
    }
    for (cause, form) in REFUSED {
        let result = read(&form(first, last));
        if !result.as_ref().is_err_and(|error| error.contains(cause)) {
            failures.push(format!("{cause}: {:?}", result.map(|_| "accepted")));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

fn text(authority: &TestAuthority, file: &str) -> String {
    String::from_utf8(read_file(&authority.dir().join(file)).unwrap()).unwrap()
}

/// Loads the options that `set` makes from a file, and describes the result.
fn load(
    content: &[u8],
    set: impl Fn(&mut TlsOptions, std::path::PathBuf),
) -> Result<String, String> {
    let mut options = TlsOptions::default();
    let path = options.in_memory.add("file", content);
    set(&mut options, path);
    let loaded = CertificateFiles::load(options).map_err(|error| error.to_string())?.current();
    let trusted = loaded.trusted.as_ref().map(|trusted| (&trusted.issuers, &trusted.revoked));
    Ok(format!("{trusted:?} {:?}", loaded.own.as_ref().map(|own| &own.key.cert)))
}

#[test]
fn every_revocation_list_counts_or_the_file_is_refused() {
    let authority = TestAuthority::new();
    let lists = ["a", "b"].map(|name| {
        authority.revoke(&[name]);
        text(&authority, "revoked.crl")
    });
    check_forms(&lists.concat(), |content| {
        load(content, |options, path| {
            options.authorities = Some(authority.dir().join("ca.pem"));
            options.revocations = Some(path);
        })
    });
}

#[test]
fn every_authority_counts_or_the_file_is_refused() {
    let authorities = [(); 2].map(|()| text(&TestAuthority::new(), "ca.pem"));
    check_forms(&authorities.concat(), |content| {
        load(content, |options, path| options.authorities = Some(path))
    });
}

#[test]
fn a_revocation_list_among_the_authorities_needs_a_file_of_revocations() {
    let authority = TestAuthority::new();
    authority.revoke(&["a"]);
    let both = ["ca.pem", "revoked.crl"].map(|file| text(&authority, file)).concat();
    let ignored = load(both.as_bytes(), |options, path| options.authorities = Some(path));
    assert!(ignored.unwrap_err().contains("has a revocation list"));
    let used = load(both.as_bytes(), |options, path| {
        options.authorities = Some(path.clone());
        options.revocations = Some(path);
    });
    assert!(used.unwrap().contains("RevokedSerials"));
}

#[test]
fn a_whole_chain_and_its_key_count_or_the_file_is_refused() {
    let authority = TestAuthority::new().intermediate();
    authority.issue("a", 2090);
    for files in [["a.key", "a.pem", "ca.pem"], ["a.pem", "ca.pem", "a.key"]] {
        check_forms(&files.map(|file| text(&authority, file)).concat(), |content| {
            load(content, |options, path| options.identity = Some((path.clone(), path)))
        });
    }
}

#[test]
fn a_revocation_list_beside_a_certificate_or_a_key_needs_a_file_of_revocations() {
    let authority = TestAuthority::new();
    authority.issue("a", 2090);
    authority.revoke(&["b"]);
    for (file, index) in [("a.pem", 0), ("a.key", 1)] {
        let both = [file, "revoked.crl"].map(|file| text(&authority, file)).concat();
        let load_with = |is_used: bool| {
            load(both.as_bytes(), |options, path| {
                let mut paths = ["a.pem", "a.key"].map(|file| authority.dir().join(file));
                paths[index].clone_from(&path);
                options.identity = Some(paths.into());
                options.authorities = Some(authority.dir().join("ca.pem"));
                options.revocations = is_used.then_some(path);
            })
        };
        assert!(load_with(false).unwrap_err().contains("has a revocation list"), "{file}");
        assert!(load_with(true).unwrap().contains("RevokedSerials"), "{file}");
    }
}

#[test]
fn a_file_with_two_keys_is_refused() {
    let authority = TestAuthority::new();
    authority.issue("a", 2090);
    authority.issue("b", 2090);
    let content = ["a.pem", "a.key", "b.key"].map(|file| text(&authority, file)).concat();
    let loaded =
        load(content.as_bytes(), |options, path| options.identity = Some((path.clone(), path)));
    assert!(loaded.unwrap_err().contains("has 2 keys"));
}

#[test]
fn a_whole_bundle_counts_or_the_file_is_refused() {
    let keys = encode_sections(&Authorities::create().unwrap());
    let authorities = Authorities::parse(keys.as_bytes(), std::iter::empty()).unwrap();
    let sections = authorities.issue(MEMBERS, std::time::Duration::from_secs(3600)).unwrap();
    let added = text(&TestAuthority::new(), "ca.pem").replace("CERTIFICATE", CLIENTS_AUTHORITY);
    check_forms(&[encode_sections(&sections), added].concat(), |content| {
        load(content, |options, path| {
            options.bundle = Some(CertificateHolder::Member);
            options.other_side = CertificateHolder::Client;
            options.authorities = Some(path.clone());
            options.identity = Some((path.clone(), path));
        })
    });
}

#[test]
fn the_keys_of_both_authorities_count_or_the_file_is_refused() {
    check_forms(&encode_sections(&Authorities::create().unwrap()), |content| {
        let parsed = Authorities::parse(content, std::iter::empty());
        let parsed = parsed.map_err(|error| error.to_string())?;
        Ok(encode_sections(&parsed.trusted_by(MEMBERS)))
    });
}
