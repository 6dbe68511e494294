//! Unit tests of `live_count.rs`.

use super::*;

/// KV-6: a reader concurrent with the writer gets the count of its own revision, or none.
#[test]
#[expect(clippy::disallowed_methods, reason = "the test needs a reader on another thread")]
fn a_count_never_includes_newer_changes() {
    const LAST: u64 = 400_000;
    let count = LiveCount::default();
    let published = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for main in 1..=LAST {
                // Vary the delay, so that the reader loads the count at different points of the
                // update.
                (0..main % 61).for_each(|_| std::hint::spin_loop());
                let revision = Revision::new(main);
                count.apply(LivenessChange { revision, is_live: true, is_reserved: main % 3 == 0 });
                published.store(main, Release);
            }
        });
        let mut at = 0;
        let mut counts = 0;
        while at < LAST {
            at = published.load(Acquire);
            while let Some(live) = count.live_at(Revision::new(at), ReservedKeys::Included) {
                assert_eq!(u64::try_from(live).unwrap(), at);
                counts += 1;
                if at == LAST {
                    break;
                }
            }
        }
        assert!(counts > 0, "the reader gets at least the last count");
    });
}
