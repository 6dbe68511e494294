//! The keys in which a typed read has found fields that its type does not know.
//!
//! A put of such a key reads the stored value again, and keeps those fields. So nothing but the key
//! is remembered, and no write has to update this set.
//!
//! The set is a Bloom filter, because it must never forget a key, and must not grow. A false
//! positive makes a put keep unknown fields although no read has preceded it. The chance is 4 in a
//! million after a million keys, 0.5 % after three million, and 46 % after ten million.
//!
//! A set that forgets would avoid that, but would lose fields in a job that reads many keys before
//! it writes them. A lost field cannot be restored, while `replace` removes a kept one.

use std::fmt;

use twox_hash::XxHash3_64;

use crate::base::sync::OnceLock;
use crate::base::sync::atomic::{AtomicU64, Ordering};

/// The size of the filter: 4 MiB.
const WORDS: usize = 1 << 19;
const BITS_PER_KEY: u64 = 8;

/// A set of full keys, which may also contain keys that were not inserted.
#[derive(Default)]
pub struct PartialReads {
    /// Allocated with the first key.
    words: OnceLock<Box<[AtomicU64]>>,
}

impl PartialReads {
    pub fn insert(&self, key: &[u8]) {
        let words = self.words.get_or_init(|| (0..WORDS).map(|_| AtomicU64::new(0)).collect());
        for (word, mask) in bits(key) {
            // A put that depends on a read is ordered after it by the caller.
            words[word].fetch_or(mask, Ordering::Relaxed);
        }
    }

    /// Returns whether the key that consists of `prefix` and `key` may have been inserted.
    pub fn may_contain(&self, prefix: &[u8], key: &[u8]) -> bool {
        self.words.get().is_some_and(|words| {
            let is_set =
                |(word, mask): (usize, u64)| words[word].load(Ordering::Relaxed) & mask != 0;
            bits(&[prefix, key].concat()).all(is_set)
        })
    }
}

/// Returns the word and the mask of each bit of a key.
fn bits(key: &[u8]) -> impl Iterator<Item = (usize, u64)> {
    (0..BITS_PER_KEY).map(|seed| {
        let hash = XxHash3_64::oneshot_with_seed(seed, key);
        let word = usize::try_from(hash / 64 % WORDS as u64).expect("it is below `WORDS`");
        (word, 1 << (hash % 64))
    })
}

impl fmt::Debug for PartialReads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PartialReads").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_key_is_forgotten_and_others_stay_out() {
        let reads = PartialReads::default();
        assert!(!reads.may_contain(b"", b"a/0") && reads.words.get().is_none());
        for number in 0..100_000 {
            reads.insert(format!("a/{number}").as_bytes());
        }
        for number in (0..100_000).map(|number: u32| number.to_string()) {
            assert!(reads.may_contain(b"a/", number.as_bytes()));
            assert!(!reads.may_contain(b"b/", number.as_bytes()));
        }
    }
}
