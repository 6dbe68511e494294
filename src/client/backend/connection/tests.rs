mod frames;

use super::RecentFailures;

#[test]
fn a_member_that_is_down_does_not_hide_the_reasons_of_the_others() {
    let mut failures = RecentFailures::default();
    let texts =
        ["old", "denied", "down", "silent", "down"].map(|reason| failures.add(reason.to_owned()));
    assert_eq!(texts[0], "old");
    assert_eq!(texts[4], "down; before that: silent; before that: denied");
}
