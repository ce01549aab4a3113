//! Tells all nodes of a command that crashes this process, before the process ends. They refuse it from then on.
//!
//! A signal handler hands the running command's fingerprint to a thread of its own, and waits until the other nodes have
//! answered. So they know before any gateway sees a broken connection and repeats the command. Nodes also repeat what they
//! know each second, for those that were down. [`rangekv_model::quarantine`] has the part in evaluations.
//!
//! Nobody can handle SIGKILL. The dispatcher's `LOSSES_MAX` bounds the damage of a slow command that brings it about.

use super::running_node::RunningNode;
use crate::clock::mono_ns;
use futures::future::join_all;
use libc::c_int;
use parking_lot::Mutex;
use rangekv_model::quarantine::{self, Fingerprint};
use rangekv_proto::hex::hex;
use rangekv_proto::{PeerCall, RequestError, Response};
use rangekv_router::stores::StoreSender;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;

/// A command is refused for so long. The refusal's text says so too.
const SECONDS: u16 = 600;
const SECOND_NS: u64 = 1_000_000_000;
const ENTRY_BYTES: usize = size_of::<Fingerprint>() + size_of::<u16>();
/// How often nodes repeat their lists, and how long a crashing process waits for the others.
const PERIOD: Duration = Duration::from_secs(1);
const SIGNALS: [c_int; 5] = [
    libc::SIGABRT,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGSEGV,
];

/// The refused commands, with the monotonic time in ns at which each is allowed again.
static REFUSED: Mutex<BTreeMap<Fingerprint, u64>> = Mutex::new(BTreeMap::new());
/// The handler's connection to the thread.
static HANDLER: OnceLock<UnixStream> = OnceLock::new();

/// Starts the thread and handles the signals. The process has one node.
pub fn start(node: &Arc<RunningNode>) -> io::Result<()> {
    let (handler, thread) = UnixStream::pair()?;
    handler.set_read_timeout(Some(PERIOD))?;
    thread.set_read_timeout(Some(PERIOD))?;
    let (node, runtime) = (Arc::downgrade(node), Handle::current());
    let run = move || loop {
        let mut culprit = Fingerprint::default();
        let is_crashing = match (&thread).read_exact(&mut culprit) {
            Ok(()) => true,
            Err(error) if error.kind() == ErrorKind::WouldBlock => false,
            Err(_) => return,
        };
        let list = note(is_crashing.then_some((culprit, SECONDS)));
        if !list.is_empty() {
            let Some(node) = node.upgrade() else { return };
            // Heartbeats have links of their own, which don't need the worker.
            let reports = &node.heartbeats.reports;
            let ask = |store| reports.ask(store, PeerCall::Quarantine(list.clone().into()));
            let asked = node.stores.others().into_iter().map(ask);
            runtime.block_on(join_all(asked));
        }
        if is_crashing && (&thread).write_all(&[0]).is_err() {
            return;
        }
    };
    super::spawn_thread("quarantine", run)?;
    handle_signals(handler)?;
    if cfg!(debug_assertions) && std::env::var_os("RANGEKV_PLANTED_CRASH").is_some() {
        quarantine::plant(crash_if_asked);
    }
    Ok(())
}

/// Takes in another node's list. Each entry is a fingerprint, and the seconds for which it is still refused, in two bytes.
pub fn answer(message: &[u8]) -> Response {
    let (entries, []) = message.as_chunks::<ENTRY_BYTES>() else {
        return Err(RequestError::Invalid(
            "a list of commands that is cut off".into(),
        ));
    };
    let entries = entries.iter().copied();
    note(entries.map(|[command @ .., high, low]| (command, u16::from_be_bytes([high, low]))));
    Ok(Default::default())
}

/// Refuses more commands, each for so many seconds, and allows those whose time is over. Returns the message that lists all.
fn note(commands: impl IntoIterator<Item = (Fingerprint, u16)>) -> Vec<u8> {
    let (mut refused, now_ns) = (REFUSED.lock(), mono_ns());
    for (command, seconds) in commands.into_iter().filter(|(_, seconds)| *seconds > 0) {
        refused.entry(command).or_insert_with(|| {
            let fingerprint = hex(&command);
            tracing::error!(
                fingerprint,
                seconds,
                "a command has crashed a store, and is refused"
            );
            now_ns + u64::from(seconds) * SECOND_NS
        });
    }
    refused.retain(|_, until_ns| *until_ns > now_ns);
    quarantine::set(refused.keys().copied().collect());
    let mut message = Vec::new();
    for (command, until_ns) in refused.iter() {
        message.extend(command);
        message.extend((((until_ns - now_ns) / SECOND_NS) as u16).to_be_bytes());
    }
    message
}

#[allow(unsafe_code)]
fn handle_signals(connection: UnixStream) -> io::Result<()> {
    // SAFETY: zeroes are a valid `sigaction`, and the handler does only what a signal handler may.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_crash as extern "C" fn(c_int) as usize;
        // The thread's own stack may have overflowed.
        action.sa_flags = libc::SA_ONSTACK;
        HANDLER.get_or_init(|| connection);
        for signal in SIGNALS {
            if libc::sigaction(signal, &action, std::ptr::null_mut()) != 0 {
                return Err(io::Error::last_os_error());
            }
        }
    }
    Ok(())
}

#[allow(unsafe_code)]
extern "C" fn on_crash(signal: c_int) {
    if let Some((mut connection, culprit)) = HANDLER.get().zip(quarantine::running()) {
        // The process ends whether or not the others have heard.
        let _ = connection
            .write_all(&culprit)
            .and_then(|()| connection.read(&mut [0]));
    }
    // SAFETY: a signal handler may call both. The signal is delivered when this handler returns.
    unsafe {
        libc::signal(signal, libc::SIG_DFL);
        libc::raise(signal);
    }
}

/// The commands by which tests crash a store.
fn crash_if_asked(command: &[u8]) {
    fn overflow(depth: u64) -> u64 {
        let frame = std::hint::black_box([depth; 128]);
        if frame[0] == u64::MAX {
            return 0;
        }
        overflow(depth + 1) ^ std::hint::black_box(frame)[1]
    }
    let has = |word: &[u8]| command.windows(word.len()).any(|window| window == word);
    if has(b"planted-abort") {
        std::process::abort();
    }
    if has(b"planted-overflow") {
        overflow(0);
    }
}
