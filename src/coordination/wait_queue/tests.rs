//! Tests of wait queues on a fake node. The simulator also tests them in a cluster.

mod holders;
mod loss;

use std::time::Duration;

use crate::api::tests::fake::{self, fake_node};
use crate::base::ids::LeaseId;
use crate::mvcc::KeyRange;

/// REC-5
#[test]
fn an_entry_is_recognized_by_its_name_and_its_lease() {
    let (_, store) = fake_node(fake::FakeMode::RespondAtOnce);
    let lease = store.grant(Duration::from_secs(10)).id(LeaseId::new(0x1f)).wait().unwrap().id;
    let is_wait_queue_entry = |name: &str, lease| {
        let key = format!("l/{name}");
        store.put(key.clone(), "").lease(lease).wait().unwrap();
        let kv = store.get(key).wait().unwrap().kv.unwrap();
        super::is_wait_queue_entry(b"l/", &kv)
    };
    for name in ["1f", "1f-a-7", "1f-a-7-p5", "1f-a-7-3"] {
        assert!(is_wait_queue_entry(name, lease), "{name}");
        assert!(!is_wait_queue_entry(name, LeaseId::new(0)), "{name} without a lease");
    }
    for name in [
        "",
        "0",
        "1F",
        "01f",
        "2f",
        "1f/",
        "1f-",
        "1f-a",
        "1f-a-",
        "1f--7",
        "1f-a-7/x",
        "1f-a-7-p/5",
        "1f-a-7-p5-6",
        "1f-x-7",
        "x/1f-a-7",
        "2f-a-7",
    ] {
        assert!(!is_wait_queue_entry(name, lease), "{name}");
    }
}
