//! Unit tests of `deferred_tasks.rs`.

use std::sync::Arc;

use super::*;

/// Returns a task that records `depth` in `seen`, and queues the task for `depth - 1`.
fn task_chain(
    tasks: &Arc<DeferredTasks>,
    seen: &Arc<Mutex<Vec<usize>>>,
    depth: usize,
) -> DeferredTask {
    let tasks = Arc::clone(tasks);
    let seen = Arc::clone(seen);
    Box::new(move || {
        seen.lock().push(depth);
        if depth > 0 {
            tasks.push(task_chain(&tasks, &seen, depth - 1));
        }
    })
}

#[test]
fn tasks_are_not_nested_and_end_with_the_node() {
    let tasks = Arc::default();
    let seen = Arc::default();
    DeferredTasks::push(&tasks, task_chain(&tasks, &seen, 2));
    DeferredTasks::push(&tasks, task_chain(&tasks, &seen, 7));
    tasks.run();
    assert_eq!(*seen.lock(), [2, 7], "a task does not run within the task that created it");
    tasks.run();
    assert_eq!(*seen.lock(), [2, 7, 1, 6]);
    assert!(!tasks.is_empty());
    tasks.close();
    DeferredTasks::push(&tasks, task_chain(&tasks, &seen, 1));
    tasks.run();
    assert!(seen.lock().len() == 4 && tasks.is_empty());
    assert_eq!((Arc::strong_count(&tasks), Arc::strong_count(&seen)), (1, 1));
}
