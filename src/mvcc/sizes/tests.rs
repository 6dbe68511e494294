//! Unit tests of `sizes.rs`.

use super::*;

/// CMP-15: the sizes are almost exact, and the number of samples is small.
#[test]
fn sizes_of_the_history_are_known_by_revision() {
    let mut sizes = SupersededSizes::new();
    let mut totals = vec![0];
    for revision in 1..=100_000_u64 {
        let bytes = revision * 7_919 % 500 + 41;
        sizes.add(Revision::new(revision), usize::try_from(bytes).unwrap());
        totals.push(totals[totals.len() - 1] + bytes);
    }
    assert!(sizes.samples.len() < 2_000, "{} samples", sizes.samples.len());
    let total = totals[100_000];
    for revision in (0..=100_000).step_by(997) {
        let exact = total - totals[revision];
        let at = Revision::new(revision as u64);
        let found = sizes.after(at);
        assert!((exact..=exact + total / 100).contains(&found), "{found} instead of {exact}");
        let oldest = usize::try_from(sizes.oldest_within(exact).get()).unwrap();
        assert!(total - totals[oldest] <= exact && oldest >= revision);
        assert!(totals[oldest] - totals[revision] <= total / 100);
    }
    assert_eq!(sizes.after(Revision::new(100_000)), 0);
    sizes.forget_before(Revision::new(99_000));
    assert!(sizes.samples.len() < 10 && sizes.after(Revision::new(99_000)) > 0);
}
