//! Chooses the tokio runtime of a transport, a client port or a client.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime, RuntimeFlavor};

/// The threads of a dedicated runtime. With two, a lane can deliver while the other one is busy.
const WORKER_THREADS: usize = 2;

/// The runtime of the application, or a dedicated one that ends with the last clone.
#[derive(Clone)]
pub(crate) struct ChosenRuntime {
    pub(crate) handle: Handle,
    _dedicated: Option<Arc<DedicatedRuntime>>,
}

impl ChosenRuntime {
    /// Returns the runtime of the calling thread if it has several threads, or starts a new one.
    pub(crate) fn new() -> io::Result<Self> {
        Self::current_or(DedicatedRuntime::start)
    }

    /// Like [`new`](Self::new), but all callers share one dedicated runtime.
    pub(crate) fn shared() -> io::Result<Self> {
        static SHARED: Mutex<Weak<DedicatedRuntime>> = Mutex::new(Weak::new());
        Self::current_or(|| {
            let mut shared = SHARED.lock();
            let runtime = shared.upgrade().map_or_else(DedicatedRuntime::start, Ok)?;
            *shared = Arc::downgrade(&runtime);
            Ok(runtime)
        })
    }

    fn current_or(
        dedicated: impl FnOnce() -> io::Result<Arc<DedicatedRuntime>>,
    ) -> io::Result<Self> {
        match Handle::try_current() {
            // A runtime with one thread does not run while the application blocks that thread.
            Ok(handle) if handle.runtime_flavor() == RuntimeFlavor::MultiThread => {
                // Without timers, this panics. Otherwise, only the tasks would, and go unnoticed.
                drop(tokio::time::interval(Duration::from_secs(1)));
                Ok(Self { handle, _dedicated: None })
            }
            _ => {
                let dedicated = dedicated()?;
                let runtime = dedicated.0.as_ref().expect("only `drop` takes the runtime");
                Ok(Self { handle: runtime.handle().clone(), _dedicated: Some(dedicated) })
            }
        }
    }
}

struct DedicatedRuntime(Option<Runtime>);

impl DedicatedRuntime {
    fn start() -> io::Result<Arc<Self>> {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(WORKER_THREADS).thread_name("quorate-tcp").enable_all();
        Ok(Arc::new(Self(Some(builder.build()?))))
    }
}

impl Drop for DedicatedRuntime {
    fn drop(&mut self) {
        // `drop` would panic on a thread of a runtime. All tasks have ended already.
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}
