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
    /// Whether this thread delays log events, and whether it has any delayed events. Most
    /// iterations of the event loop log nothing, and so access only this variable. It has no
    /// destructor, which makes it faster to access than `DELAYED_EVENTS`.
    static EVENT_DELAY: Cell<EventDelay> = const { Cell::new(EventDelay::Off) };
    static DELAYED_EVENTS: RefCell<Vec<LogEvent>> = const { RefCell::new(Vec::new()) };
}

/// Whether this thread delays its log events. It does while it holds the event loop's lock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EventDelay {
    Off,
    On,
    /// Like `On`, and `DELAYED_EVENTS` contains at least one event.
    Used,
}

/// Calls application code. If the code panics, this catches the panic and logs it. `name` describes
/// the code in the log.
pub(crate) fn contain_panic(name: &str, application_code: impl FnOnce()) {
    if let Err(panic) = catch_unwind(AssertUnwindSafe(application_code)) {
        let panic = panic_text(&*panic);
        // Logging can panic too: it calls the `tracing` subscriber, which may be the faulty code.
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
    // During thread exit, `DELAYED_EVENTS` may be destroyed already. The event is then lost.
    let _ = DELAYED_EVENTS.try_with(|delayed| delayed.borrow_mut().push(Box::new(event)));
}

/// Delays the events of this thread until [`stop_event_delay`].
pub(crate) fn start_event_delay() {
    EVENT_DELAY.set(EventDelay::On);
}

/// Stops delaying this thread's log events, and returns those delayed so far.
///
/// Dropping the result logs them, so the caller must release the driver lock first.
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
