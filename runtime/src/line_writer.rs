//! Writes the lines of a log on a thread of its own, so that a disk that hangs, or a pipe that nobody reads, holds up no other thread.
//!
//! Invariants: lines are written in order, and at most [`QUEUE_BYTES_MAX`] of them wait.

use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

const QUEUE_BYTES_MAX: usize = 4 << 20;

/// A queue of lines, and the thread that writes them.
#[derive(Default)]
pub struct LineWriter {
    /// Never locked during a write.
    queue: Mutex<LineQueue>,
    changed: Condvar,
}

#[derive(Default)]
struct LineQueue {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Lines since the start.
    queued: u64,
    written: u64,
    /// A flush has run out of time, and the queue has not been empty since.
    is_behind: bool,
}

impl LineWriter {
    /// Starts the thread `name`, which calls `write` for each line as long as the process runs.
    pub fn start(
        name: &str,
        mut write: impl FnMut(&[u8]) + Send + 'static,
    ) -> std::io::Result<Arc<Self>> {
        let writer = Arc::<Self>::default();
        let this = writer.clone();
        super::spawn_thread(name, move || {
            loop {
                let mut queue = this.queue.lock();
                let Some(line) = queue.lines.pop_front() else {
                    queue.is_behind = false;
                    this.changed.wait(&mut queue);
                    continue;
                };
                queue.bytes -= line.len();
                drop(queue);
                write(&line);
                this.queue.lock().written += 1;
                this.changed.notify_all();
            }
        })?;
        Ok(writer)
    }

    /// Adds a line, and never waits. Returns false if the queue is full.
    pub fn push(&self, line: &[u8]) -> bool {
        let mut queue = self.queue.lock();
        let fits = queue.bytes + line.len() <= QUEUE_BYTES_MAX;
        if fits {
            queue.lines.push_back(line.to_vec());
            queue.bytes += line.len();
            queue.queued += 1;
            self.changed.notify_all();
        }
        fits
    }

    /// Waits until the lines so far are written, `within` this time. After one wait in vain, nobody waits until the thread has caught up.
    /// Returns whether they are written.
    pub fn flush(&self, within: Duration) -> bool {
        let mut queue = self.queue.lock();
        let (wanted, deadline) = (queue.queued, Instant::now() + within);
        while queue.written < wanted && !queue.is_behind {
            let is_late = self.changed.wait_until(&mut queue, deadline).timed_out();
            queue.is_behind |= is_late && queue.written < wanted;
        }
        queue.written >= wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc::sync_channel;

    #[test]
    fn a_write_that_hangs_holds_nobody_up_and_the_lines_follow_in_order() {
        let (disk, written) = sync_channel(0);
        let writer = LineWriter::start("test", move |line| disk.send(line[0]).unwrap()).unwrap();
        let taken = (0..=u8::MAX).take_while(|n| writer.push(&vec![*n; QUEUE_BYTES_MAX / 4]));
        let taken = Vec::from_iter(taken);
        // The thread may have taken the first line out of the queue.
        assert!(matches!(taken.len(), 4 | 5), "{taken:?}");
        writer.flush(Duration::from_millis(1));
        writer.flush(Duration::from_secs(86_400));
        assert_eq!(Vec::from_iter(written.iter().take(taken.len())), taken);
        assert!(writer.push(&[7]));
        assert_eq!(written.recv(), Ok(7));
    }
}
