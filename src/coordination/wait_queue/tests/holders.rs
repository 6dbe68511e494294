//! Read-write locks and semaphores, compared with a reference list.

use proptest::prelude::*;

use crate::api::tests::fake::stepping::{notify_and_poll, open_session, responding_node};
use crate::coordination::{Acquire, LockGuard};
use crate::testing::effort::proptest_cases;

/// A caller that waits for a lock or holds it.
struct LockCaller {
    is_writer: bool,
    call: Acquire,
    guard: Option<LockGuard>,
}

proptest! {
    #![proptest_config(proptest_cases(256))]

    /// REC-36: With permits, the first callers hold one. Otherwise, a reader holds the lock if no
    /// writer is before it, and a writer holds it if it is first.
    #[test]
    fn the_holders_match_a_reference_list(
        permits in prop::option::of(1..4_usize),
        steps in prop::collection::vec((prop::option::of(0..6_usize), any::<bool>()), 0..40),
    ) {
        let (node, store) = responding_node();
        let session = open_session(&store);
        let store = store.scoped("x/");
        let mut callers: Vec<LockCaller> = Vec::new();
        for (leaving, is_writer) in steps {
            match leaving {
                Some(at) if at < callers.len() => drop(callers.remove(at)),
                _ => {
                    let call = match permits {
                        Some(permits) => store.semaphore("l", permits).acquire().session(&session),
                        None if is_writer => store.rw_lock("l").write().session(&session),
                        None => store.rw_lock("l").read().session(&session),
                    };
                    callers.push(LockCaller { is_writer, call, guard: None });
                }
            }
            // The newest caller enters the queue when it is polled for the first time. The others
            // can be polled in any order.
            for caller in callers.iter_mut().rev().filter(|caller| caller.guard.is_none()) {
                caller.guard = notify_and_poll(&node, &mut caller.call).map(Result::unwrap);
            }
            for (at, caller) in callers.iter().enumerate() {
                let can_hold = match permits {
                    Some(permits) => at < permits,
                    None if caller.is_writer => at == 0,
                    None => callers[..at].iter().all(|earlier| !earlier.is_writer),
                };
                prop_assert_eq!(caller.guard.is_some(), can_hold);
            }
        }
    }
}
