//! Tests of the whole consensus module.

mod chaos;
mod codec;
mod conf_proposals;
mod guards;
mod harness;
mod invalid_messages;
mod repeats;
mod rules;
mod snapshots;

use self::conf_proposals::*;
use super::*;
use crate::base::entry::ConfStep;

/// The event loop runs on different threads, one at a time, so its state must be `Send`.
#[test]
fn consensus_is_send() {
    fn assert_send<T: Send>() {}
    assert_send::<Consensus>();
    assert_send::<ConsensusEffect>();
}
