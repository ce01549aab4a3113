//! The reply to `SYNC`: an RDB file of one moment, as a master of Redis sends it.
//!
//! ```text
//! an empty line now and then, while the file is made | $ length CR LF | the file        or an error in place of the last two
//! ```

use bytes::Bytes;
use rangekv_model_redis::reply;
use rangekv_runtime::running_node::RunningNode;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender, TrySendError};
use std::time::{Duration, Instant};

const CHUNK_BYTES: u64 = 256 << 10;
const CHUNKS_MAX: usize = 16;

const EMPTY_LINE_EVERY: Duration = Duration::from_secs(1);

/// Begins the work, on a thread of its own. It ends when the receiver is dropped.
pub fn begin(node: Arc<RunningNode>, is_only_functions: bool) -> Receiver<Bytes> {
    let (chunks, receiver) = mpsc::sync_channel(CHUNKS_MAX);
    let failed = chunks.clone();
    let work = move || {
        if let Err(error) = send(&node, is_only_functions, &chunks) {
            tracing::warn!(%error, "a client has got only a part of its RDB file");
        }
    };
    if let Err(error) = rangekv_runtime::spawn_thread("snapshot", work) {
        drop(failed.send(reply::error(&format!("ERR no RDB file: {error}"))));
    }
    receiver
}

fn send(node: &RunningNode, is_only_functions: bool, chunks: &SyncSender<Bytes>) -> io::Result<()> {
    let mut sent = Instant::now();
    let mut is_wanted = || {
        if sent.elapsed() < EMPTY_LINE_EVERY {
            return true;
        }
        sent = Instant::now();
        let tried = chunks.try_send("\n".into());
        !matches!(tried, Err(TrySendError::Disconnected(_)))
    };
    let flags = |command: &mut std::process::Command, file: &std::path::Path| {
        command.args(["--for", "redis-8.8", "--rdb"]).arg(file);
        command.args(is_only_functions.then_some("--only-functions"));
    };
    let hung_up = |_| io::Error::other("it has hung up");
    let send = |bytes: Bytes| chunks.send(bytes).map_err(hung_up);
    let mut file = match node.exports.run(node, flags, &mut is_wanted) {
        Ok((_, Some(file))) => file,
        failed => {
            let why = failed.err().unwrap_or_default();
            return send(reply::error(&format!("ERR no RDB file: {why}")));
        }
    };
    let mut chunk = format!("${}\r\n", file.metadata()?.len()).into_bytes();
    while (&mut file).take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
        send(std::mem::take(&mut chunk).into())?;
    }
    Ok(())
}
