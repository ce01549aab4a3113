//! A queue of work for threads: urgent work first, and otherwise in order of arrival.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;

/// A queue of work for threads: urgent work first, and otherwise in order of arrival.
pub struct UrgencyQueue<T> {
    capacity: usize,
    state: Mutex<UrgencyQueueState<T>>,
    arrived: Condvar,
}

struct UrgencyQueueState<T> {
    urgent: VecDeque<T>,
    usual: VecDeque<T>,
    closed: bool,
}

impl<T> UrgencyQueue<T> {
    /// At most `capacity` items wait.
    pub fn new(capacity: usize) -> Self {
        UrgencyQueue {
            capacity,
            state: Mutex::new(UrgencyQueueState {
                urgent: VecDeque::new(),
                usual: VecDeque::new(),
                closed: false,
            }),
            arrived: Condvar::new(),
        }
    }

    /// Adds an item. If too many wait, returns the one that is least urgent and came last.
    pub fn push(&self, item: T, is_urgent: bool) -> Option<T> {
        let mut state = self.state.lock();
        if state.closed {
            return Some(item);
        }
        if is_urgent {
            state.urgent.push_back(item);
        } else {
            state.usual.push_back(item);
        }
        if state.urgent.len() + state.usual.len() > self.capacity {
            return state.usual.pop_back().or_else(|| state.urgent.pop_back());
        }
        self.arrived.notify_one();
        None
    }

    /// Waits for an item; `None` when the queue is closed and empty.
    pub fn take(&self) -> Option<T> {
        let mut state = self.state.lock();
        loop {
            let next = state.urgent.pop_front();
            if let Some(item) = next.or_else(|| state.usual.pop_front()) {
                return Some(item);
            }
            if state.closed {
                return None;
            }
            self.arrived.wait(&mut state);
        }
    }

    /// Nothing is added any more.
    pub fn close(&self) {
        self.state.lock().closed = true;
        self.arrived.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_items_come_first_and_the_others_yield() {
        let queue = UrgencyQueue::new(3);
        let pushed = [
            (1, false),
            (2, false),
            (3, true),
            (4, true),
            (5, false),
            (6, true),
            (7, true),
        ];
        let refused: Vec<Option<i32>> = pushed
            .iter()
            .map(|(n, urgent)| queue.push(*n, *urgent))
            .collect();
        assert_eq!(
            refused,
            [None, None, None, Some(2), Some(5), Some(1), Some(7)]
        );
        queue.close();
        assert_eq!(queue.push(8, true), Some(8));
        let taken: Vec<i32> = std::iter::from_fn(|| queue.take()).collect();
        assert_eq!(taken, [3, 4, 6]);
    }

    #[test]
    fn threads_wait_for_what_comes() {
        let queue = UrgencyQueue::new(100);
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..3)
                .map(|_| scope.spawn(|| std::iter::from_fn(|| queue.take()).count()))
                .collect();
            for n in 0..50 {
                assert_eq!(queue.push(n, n % 2 == 0), None);
            }
            queue.close();
            let taken: usize = threads.into_iter().map(|t| t.join().unwrap()).sum();
            assert_eq!(taken, 50);
        });
    }
}
