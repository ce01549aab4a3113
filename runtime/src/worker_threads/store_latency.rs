//! Measures how quick this store is, for its heartbeats: its syncs, and how long the worker leaves a message waiting.
//!
//! A thread has something for the worker seven times a second, and the mailbox notes when the worker takes it. Both
//! threads need a core for that. So a process that gets too little CPU finds itself slow, as does one whose rounds are
//! long.

use super::mailbox::Mailbox;
use crate::clock;
use rangekv_pd::store_latency::STEP_US;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// A store that counts as slow tries its disk if nothing was synced for so long.
const QUIET_US: u64 = 1_000_000;

/// Starts the thread that calls the worker.
pub fn start(mailbox: Arc<Mailbox>) -> io::Result<()> {
    // Control groups hand out processor time every 100 ms. Calls at that pace could all fall into the process's turn.
    let step_ns = STEP_US * 1_380;
    let measure = move || {
        let mut due_ns = clock::mono_ns();
        loop {
            due_ns += step_ns;
            let early_ns = due_ns.saturating_sub(clock::mono_ns());
            std::thread::sleep(Duration::from_nanos(early_ns));
            mailbox.call(due_ns);
            // What came due while this thread had no core counts with this call.
            due_ns += clock::mono_ns().saturating_sub(due_ns) / step_ns * step_ns;
        }
    };
    crate::spawn_thread("pace", measure)
}

/// Syncs a small file in `data_dir`, so that a slow store notices when its disk is well. Without that an idle store
/// would have nothing to go by.
pub fn try_disk(mailbox: &Mailbox, data_dir: &Path) -> io::Result<()> {
    let now_us = clock::mono_ns() / 1_000;
    if now_us < mailbox.pacer.lock().last_sync_us() + QUIET_US {
        return Ok(());
    }
    let mut file = File::create(data_dir.join("PACE"))?;
    file.write_all(&now_us.to_le_bytes())?;
    let began_ns = clock::mono_ns();
    file.sync_data()?;
    mailbox.synced_in(clock::mono_ns() - began_ns);
    Ok(())
}
