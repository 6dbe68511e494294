//! Helpers that compare encodings with stored fixtures, for this module and the modules above it.

use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};

use crate::base::codec::{ByteReader, Encode, byte_strings, decode_all, put_bytes};
use crate::base::format::Format;

/// Resolves a path from the root of the repository. Several packages compile these tests.
pub fn repository_path(path: &str) -> PathBuf {
    let mut folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    folders.find(|folder| folder.join("Cargo.lock").exists()).unwrap().join(path)
}

/// Compares encoded samples with a file. `UPDATE_GOLDENFILES=1` writes a missing file.
#[track_caller]
pub fn assert_fixture<T: AsRef<[u8]>>(name: &str, samples: impl IntoIterator<Item = T>) {
    assert_fixture_of(Format::FIRST, name, samples);
}

/// Like [`assert_fixture`], for the samples that `format` has added.
#[expect(clippy::disallowed_methods, reason = "reads and writes the repository's own files")]
#[track_caller]
pub fn assert_fixture_of<T: AsRef<[u8]>>(
    format: Format,
    name: &str,
    samples: impl IntoIterator<Item = T>,
) {
    let path = repository_path(&format!("tests/fixtures/format-{format}")).join(name);
    let mut found = BytesMut::new();
    samples.into_iter().for_each(|sample| put_bytes(&mut found, sample.as_ref()));
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() && !path.exists() {
        std::fs::write(&path, &found).unwrap();
    }
    let stored = std::fs::read(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    let equal = byte_strings(&stored).zip(byte_strings(&found)).take_while(|(a, b)| a == b).count();
    assert!(
        stored[..] == found[..],
        "the encoding of {name} has changed, from sample {equal} on: a released format is frozen, \
         so the change needs a new format"
    );
}

pub fn encoded(value: &impl Encode) -> Bytes {
    let mut out = BytesMut::new();
    value.encode_to(&mut out);
    out.freeze()
}

/// Creates a sample of a type with private fields from its encoding.
pub fn decoded<T: Encode>(bytes: Bytes) -> T {
    decode_all(ByteReader::new(bytes), "sample").unwrap()
}
