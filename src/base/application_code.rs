//! Calls to application code: wakers, the transport, and `tracing` subscribers.
//!
//! Any thread that runs the event loop may call this code. It is called without the driver lock,
//! which protects the state of the event loop, so it cannot block the other threads. Its panics are
//! caught, so they do not harm the node.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A delayed call of a `tracing` macro. It runs application code if there is a subscriber.
type LogEvent = Box<dyn FnOnce()>;

thread_local! {
    /// Most iterations of the event loop log nothing, and access only this variable. It is faster
    /// to access than `DELAYED_EVENTS`, because it has no destructor.
    static EVENT_DELAY: Cell<EventDelay> = const { Cell::new(EventDelay::Off) };
    static DELAYED_EVENTS: RefCell<Vec<LogEvent>> = const { RefCell::new(Vec::new()) };
}

/// Whether this thread delays events, because it holds the driver lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EventDelay {
    Off,
    On,
    /// `DELAYED_EVENTS` contains events.
    Used,
}

/// Calls application code, and logs a panic in it. `name` describes the code in the log.
pub(crate) fn contain_panic(name: &str, application_code: impl FnOnce()) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(application_code)) {
        let panic = panic_text(&*panic);
        // This calls the `tracing` subscriber, which may be the code that has panicked.
        let log =
            || tracing::error!(panic, code = name, "application code panicked: the node continues");
        // A second panic cannot be reported anywhere.
        let _ = catch_unwind(AssertUnwindSafe(log));
    }
}

/// Calls application code with each item. After a panic, continues with the next item.
#[inline]
pub(crate) fn contain_panics<T>(
    name: &str,
    items: impl IntoIterator<IntoIter: ExactSizeIterator<Item = T>>,
    mut application_code: impl FnMut(T),
) {
    let mut items = items.into_iter();
    while items.len() > 0 {
        contain_panic(name, || items.by_ref().for_each(&mut application_code));
    }
}

/// Returns the message of a panic.
pub(crate) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message")
}

/// Logs an event. If this thread holds the driver lock, logs it after the lock is released.
///
/// A slow subscriber therefore does not block the threads that wait for the lock.
pub(crate) fn log_event(event: impl FnOnce() + 'static) {
    if EVENT_DELAY.get() == EventDelay::Off {
        log_now(Box::new(event));
        return;
    }
    EVENT_DELAY.set(EventDelay::Used);
    // While a thread ends, its list may be gone already. The event is then lost.
    let _ = DELAYED_EVENTS.try_with(|delayed| delayed.borrow_mut().push(Box::new(event)));
}

/// Delays the events of this thread until [`stop_event_delay`].
pub(crate) fn start_event_delay() {
    EVENT_DELAY.set(EventDelay::On);
}

/// Returns the delayed events. The caller must drop them after it has released the driver lock.
pub(crate) fn stop_event_delay() -> DelayedEvents {
    let has_events = EVENT_DELAY.replace(EventDelay::Off) == EventDelay::Used;
    if !has_events {
        return DelayedEvents(Vec::new());
    }
    DelayedEvents(DELAYED_EVENTS.try_with(RefCell::take).unwrap_or_default())
}

/// Events that are logged when this is dropped.
pub(crate) struct DelayedEvents(Vec<LogEvent>);

impl Drop for DelayedEvents {
    fn drop(&mut self) {
        self.0.drain(..).for_each(log_now);
    }
}

fn log_now(event: LogEvent) {
    contain_panic("a tracing subscriber", event);
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;

    #[test]
    fn a_panic_ends_here_and_keeps_its_message() {
        let mut calls = 0;
        contain_panic("a waker", || calls += 1);
        contain_panic("a waker", || panic!("a bug"));
        contain_panic("a waker", || calls += 1);
        assert_eq!(calls, 2);
        contain_panics("a waker", [1, 2, 3], |item| {
            assert_ne!(item, 2, "a bug");
            calls += item;
        });
        assert_eq!(calls, 6);
        for panic in [catch_unwind(|| panic!("number 7")), catch_unwind(|| panic!("number {}", 7))]
        {
            assert_eq!(panic_text(&*panic.unwrap_err()), "number 7");
        }
        assert_eq!(panic_text(&7), "no message");
    }

    #[test]
    fn events_wait_until_the_lock_is_released() {
        let seen = Rc::new(RefCell::new(Vec::new()));
        let log = |number: u32| {
            let seen = Rc::clone(&seen);
            log_event(move || seen.borrow_mut().push(number));
        };
        log(1);
        start_event_delay();
        log(2);
        log_event(|| panic!("a bug in the subscriber"));
        log(3);
        let delayed = stop_event_delay();
        assert_eq!(*seen.borrow(), [1]);
        drop(delayed);
        log(4);
        assert_eq!(*seen.borrow(), [1, 2, 3, 4]);
    }
}
