//! The hot counter with `--via clients`: the callers share `--connections` clients in this process.

use super::servers::ServerCluster;
use crate::BoxResult;
use crate::args::LoadOptions;
use crate::counter::{self, CounterLoad};

pub(super) fn measure(name: &str, options: &LoadOptions) -> BoxResult<()> {
    let mut cluster = ServerCluster::start(options, None)?;
    let leader = cluster.leader()?;
    for at in 0..options.members {
        cluster.serve(at)?;
    }
    for connections in &options.connections {
        let connect = |number| cluster.connect(options, (leader + number) % options.members);
        let stores = (0..*connections).map(connect).collect::<BoxResult<Vec<_>>>()?;
        let last_index = || cluster.counter(leader, "last_index");
        match CounterLoad::named(name) {
            Some(load) => counter::measure(name, load, options, &stores, last_index)?,
            None => crate::overload::measure(options, &stores)?,
        }
    }
    Ok(())
}
