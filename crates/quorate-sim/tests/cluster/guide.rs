//! The test that the guide "Testing your service" quotes.

use std::time::Duration;

use quorate_sim::{Builder, Cluster, Fault, Faults, Seed};

/// The code under test writes the numbers up to 99, and retries after errors.
async fn count(cluster: Cluster) {
    let clock = cluster.clock();
    let mut next = 0;
    while next < 100 {
        // A crash closes the handles of a member, so get a new one each time.
        if let Ok(store) = cluster.store("a")
            && store.put("count", next.to_string()).await.is_ok()
        {
            next += 1;
        }
        clock.sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn the_count_survives_power_failures() -> Result<(), Box<dyn std::error::Error>> {
    for seed in 0..3 {
        let interval = Duration::from_secs(2);
        let outage = Duration::from_millis(300)..interval;
        let faults = Faults::none().with(Fault::PowerLoss, interval, outage);
        let cluster = Builder::new(Seed::new(seed)).faults(faults).build()?;

        cluster.spawn(count(cluster.clone()));
        assert!(cluster.run_until(Duration::from_secs(120), |cluster| cluster.tasks() == 0)?);

        cluster.settle()?;
        let store = cluster.store("b")?;
        let stored = cluster.block_on(async move { store.get("count").await })??.kv;
        assert_eq!(stored.ok_or("the key is missing")?.value(), b"99");
    }
    Ok(())
}
