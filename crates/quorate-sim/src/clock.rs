//! The clock for the tasks of a simulation, which shows the simulation's global time.

use std::future::Future;
use std::pin::Pin;
use std::sync::Weak;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::simulation::Simulation;
use quorate::internals::nanos;

/// The clock of a simulation, for the tasks that run in it. The clock shows the simulation's global
/// time. Each member has its own clock, which may deviate from that time.
///
/// ```
/// use quorate_sim::{Cluster, Seed};
/// use std::time::Duration;
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = Cluster::new(Seed::new(7))?;
/// let clock = cluster.clock();
/// let before = clock.now();
/// cluster.block_on(async move { clock.sleep(Duration::from_secs(3600)).await })?;
/// assert!(cluster.clock().now() >= before + Duration::from_secs(3600));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Clock {
    pub(super) shared: Weak<Simulation>,
}

impl Clock {
    /// Returns how long the simulation has run, or zero if its cluster was dropped.
    pub fn now(&self) -> Duration {
        let now = self.shared.upgrade().map_or(0, |shared| shared.world.lock().cx.now);
        Duration::from_nanos(now)
    }

    /// Waits until `duration` has passed in the simulation.
    pub fn sleep(&self, duration: Duration) -> Sleep {
        let until = self.now().saturating_add(duration);
        Sleep { shared: self.shared.clone(), until }
    }
}

/// The future that [`Clock::sleep`] returns.
#[derive(Clone, Debug)]
#[must_use = "a future does nothing unless it is awaited"]
pub struct Sleep {
    shared: Weak<Simulation>,
    until: Duration,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let Some(shared) = Weak::upgrade(&self.shared) else { return Poll::Ready(()) };
        let until = nanos(self.until);
        let mut world = shared.world.lock();
        if world.cx.now >= until {
            return Poll::Ready(());
        }
        world.cx.wake_at(until, context.waker().clone());
        Poll::Pending
    }
}
