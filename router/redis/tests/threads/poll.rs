//! A waker that loom knows.

use loom::sync::{Condvar, Mutex};

#[derive(Default)]
pub struct Waker {
    woken: Mutex<bool>,
    changed: Condvar,
}

impl Waker {
    pub fn wake(&self) {
        *self.woken.lock().unwrap() = true;
        self.changed.notify_one();
    }

    /// As `Poll::wait`, without a timeout or with none but zero.
    pub fn wait(&self, sleep: bool) {
        let mut woken = self.woken.lock().unwrap();
        while sleep && !*woken {
            woken = self.changed.wait(woken).unwrap();
        }
        *woken = false;
    }
}
