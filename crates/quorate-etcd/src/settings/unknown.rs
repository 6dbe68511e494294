//! Recognizes unknown names that are misspelled settings.
//!
//! Like etcd, a member starts despite unknown variables and YAML keys: images and scripts export
//! dozens of variables with the prefix `ETCD_`. An unknown name is an error only if it closely
//! resembles a security setting (one of `PROTECTIONS`).

use std::collections::BTreeSet;

use super::table::{PROTECTIONS, SERVER, Support};

/// A misspelled name may have one wrong letter per this many letters.
///
/// Short names must match exactly, because `crl` and `crt` are different words.
const LETTERS_PER_TYPO: usize = 8;

/// Returns the supported setting that `name` probably misspells. Returns `None` if several settings
/// are similar.
pub(super) fn misspelled_setting(name: &str) -> Option<&'static str> {
    let mut similar = SERVER.iter().filter(|setting| is_typo(name, setting.name));
    let setting = similar.next()?;
    if similar.next().is_some() {
        return None;
    }
    matches!(setting.support, Support::Supported(_)).then_some(setting.name)
}

/// Returns the security setting (one of `PROTECTIONS`) that the unknown `name` probably means.
pub(super) fn missed_protection(name: &str) -> Option<&'static str> {
    // Ignore the words "client" and "file", because etcd's setting names use them inconsistently.
    let essence = |name: &str| {
        name.split(['-', '_']).filter(|word| !["client", "file"].contains(word)).collect::<String>()
    };
    let key_words = |name: &str| -> BTreeSet<String> {
        let is_filler = |word: &str| ["cert", "client", "file", "tls"].contains(&word);
        name.split(['-', '_']).filter(|word| !is_filler(word)).map(String::from).collect()
    };
    let is_near = |protection: &&str| {
        let own = essence(protection);
        let other = essence(name);
        letters(name) == letters(protection)
            || is_typo(&other, &own)
            || (name.contains(['-', '_']) && key_words(name) == key_words(protection))
            || (own.len() >= LETTERS_PER_TYPO && letters(name).starts_with(&letters(protection)))
            || misspelled_setting(name) == Some(protection)
    };
    PROTECTIONS.iter().copied().find(is_near)
}

/// Returns whether `name` differs from `setting` only in its separators and in a few letters.
pub(super) fn is_typo(name: &str, setting: &str) -> bool {
    let name = letters(name);
    let setting = letters(setting);
    strsim::osa_distance(&name, &setting) <= (setting.len() / LETTERS_PER_TYPO).min(2)
}

fn letters(name: &str) -> String {
    name.replace(['-', '_'], "")
}
