//! Finds direct ways that accept connections and then carry no data, as with a wrong MTU.
//!
//! Such a way looks sound to each new connection, because the first packets are small. So whenever a connection to a store
//! fails, a *probe* tests the way with a large echo. A store whose connections last sends no probes.
//!
//! ```text
//! probe = MAGIC_PROBE | a greeting of zeros | 64 KiB      (the answer is that of a link, and then the same 64 KiB)
//! ```
//!
//! Invariant (**dead-until-proven**): a way is dead if its store is known to be alive, and two probes in a row fail. Then all
//! connections prefer a relay, until three probes in a row have passed. The store is known to be alive if it has answered the
//! greetings of both probes, or one through a relay between them. So the way to a store that is down or paused is not dead.
//! Neither is that to release 0.2.0, which answers no probes. A dead way about which probes learn nothing is forgotten after minutes.

use super::{PROBE_EVERY, PROBES};
use crate::checksum::damaged;
use crate::dial::{CONNECT_TIME_MAX, Dialer, tcp};
use crate::frame::MAGIC_PROBE;
use crate::greeting::StoreHandshake;
use crate::link;
use crate::stream::MaybeTlsStream;
use crate::tls::LINK;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader, copy_buf, split};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Larger than any packet.
const ECHO_BYTES: usize = 64 << 10;
/// An echo has stalled if no byte of it arrives for so long, plus twice the time that its greeting took.
const STALL_MIN: Duration = Duration::from_millis(500);
/// A store gives up an echo after this time.
const ECHO_TIME_MAX: Duration = Duration::from_secs(30);
/// A probe on the direct way has this long to connect and to be answered.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);
/// A way that is not dead is probed at most this often.
const SUSPECT_PAUSE: Duration = Duration::from_secs(1);
/// A fault counts for so many rounds of probes. Its store may have been removed since, or rolled back to release 0.2.0.
const ROUNDS_REMEMBERED: u32 = 60;

/// The ways that a task is probing, by the address of their store. Only a change of `is_dead` wakes the links that watch them.
pub(crate) type SuspectWays = watch::Sender<BTreeMap<String, PathProbeState>>;

/// The state of a way that is being probed.
#[derive(Default)]
pub(crate) struct PathProbeState {
    pub is_dead: bool,
    /// A connection has failed since the latest probes began.
    has_failed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathProbeResult {
    Echoed,
    /// The greeting was answered, but the echo has stalled, broken off, or differs.
    Stalled,
    /// Nobody listens, or the store refuses this caller. That is no fault of the way.
    Refused,
    Unanswered,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PathHealth {
    Sound,
    Faulty,
    Unknown,
}

/// The verdicts that a way needs before it is used again.
#[derive(Default)]
struct PathHealthHistory {
    /// Sound verdicts in a row.
    passes: u32,
    /// Rounds until its latest fault is forgotten; 0 = it is not dead.
    rounds_left: u32,
}

impl PathHealthHistory {
    fn is_dead_after(&mut self, verdict: PathHealth) -> bool {
        let is_sound = verdict == PathHealth::Sound;
        self.passes = if is_sound { self.passes + 1 } else { 0 };
        self.rounds_left = match verdict {
            PathHealth::Faulty => ROUNDS_REMEMBERED,
            _ if self.passes >= PROBES => 0,
            _ => self.rounds_left.saturating_sub(1),
        };
        self.rounds_left > 0
    }
}

impl Dialer {
    /// A connection to `address` has failed: probes the direct way, in the background. Does nothing in a process without relays.
    pub fn suspect(&self, address: &str) {
        let Some((_, runtime)) = self.relays.find.get() else {
            return;
        };
        self.relays.ways.send_if_modified(|ways| {
            if !ways.contains_key(address) {
                runtime.spawn(self.clone().watch_way(address.to_owned()));
            }
            ways.entry(address.to_owned()).or_default().has_failed = true;
            false
        });
    }

    /// Whether probes have found the direct way to `address` dead.
    pub fn is_way_dead(&self, address: &str) -> bool {
        let ways = self.relays.ways.borrow();
        ways.get(address).is_some_and(|way| way.is_dead)
    }

    /// Ends when the direct way to `address` is dead, and a relay can take its place.
    pub async fn relay_needed(&self, address: &str) {
        let mut ways = self.relays.ways.subscribe();
        loop {
            if !self.is_way_dead(address) {
                ways.changed().await.expect("the dialer has the sender");
            } else if self.relays.tunnel(self, address).await.is_some() {
                return;
            } else {
                sleep(SUSPECT_PAUSE).await;
            }
        }
    }

    /// Probes for as long as the way is dead, or its connections fail.
    async fn watch_way(self, address: String) {
        let mut history = PathHealthHistory::default();
        while self.has_more_to_probe(&address) {
            let direct = || probe(&self, ANSWER_TIME_MAX, || tcp(&address));
            let tunnel = || async {
                let tunnel = self.relays.tunnel(&self, &address).await;
                Ok(tunnel.ok_or(ErrorKind::HostUnreachable)?.0)
            };
            let relayed = || probe(&self, CONNECT_TIME_MAX, tunnel);
            let is_dead = history.is_dead_after(judge(direct, relayed).await);
            if is_dead != self.is_way_dead(&address) {
                tracing::warn!(address, is_dead, "the direct way to a store has changed");
                self.relays.ways.send_modify(|ways| {
                    ways.entry(address.clone()).or_default().is_dead = is_dead;
                });
            }
            sleep(if is_dead { PROBE_EVERY } else { SUSPECT_PAUSE }).await;
        }
    }

    /// Forgets the way, unless it is dead or has failed again.
    fn has_more_to_probe(&self, address: &str) -> bool {
        let mut has_more = false;
        self.relays.ways.send_if_modified(|ways| {
            let way = ways.get_mut(address).expect("only its task removes a way");
            has_more = std::mem::take(&mut way.has_failed) || way.is_dead;
            if !has_more {
                ways.remove(address);
            }
            false
        });
        has_more
    }
}

/// The probed store's part, once it has read the greeting on `stream`.
pub async fn echo(mut stream: MaybeTlsStream) -> io::Result<()> {
    link::answer(&mut stream, None).await?;
    let (from, mut to) = split(stream);
    let mut from = BufReader::with_capacity(ECHO_BYTES, from.take(ECHO_BYTES as u64));
    timeout(ECHO_TIME_MAX, copy_buf(&mut from, &mut to))
        .await?
        .map(drop)
}

/// One round of probes. The way is faulty if it fails twice although its store is alive.
async fn judge<D: Future<Output = PathProbeResult>, R: Future<Output = PathProbeResult>>(
    direct: impl Fn() -> D,
    relayed: impl FnOnce() -> R,
) -> PathHealth {
    use PathProbeResult::*;
    let is_faulty = match direct().await {
        Echoed | Refused => return PathHealth::Sound,
        Stalled => direct().await == Stalled,
        // With TLS, the handshake itself may need a large packet.
        Unanswered => {
            matches!(relayed().await, Echoed | Stalled)
                && matches!(direct().await, Stalled | Unanswered)
        }
    };
    if is_faulty {
        PathHealth::Faulty
    } else {
        PathHealth::Unknown
    }
}

async fn probe<F: Future<Output = io::Result<TcpStream>>>(
    dialer: &Dialer,
    answered_within: Duration,
    connect: impl Fn() -> F,
) -> PathProbeResult {
    let hello = [&MAGIC_PROBE[..], &[0; StoreHandshake::BYTES]].concat();
    let connecting = dialer.secure(Some(LINK), || async { Ok((connect().await?, None)) });
    let began = Instant::now();
    let stream = match timeout(answered_within, link::greet(connecting, &hello)).await {
        Ok(Ok(Ok(stream))) => stream,
        Ok(Ok(Err(_))) => return PathProbeResult::Refused,
        Ok(Err(e)) if e.kind() == ErrorKind::ConnectionRefused => return PathProbeResult::Refused,
        Ok(Err(_)) | Err(_) => return PathProbeResult::Unanswered,
    };
    match exchange(stream, STALL_MIN + 2 * began.elapsed()).await {
        Ok(()) => PathProbeResult::Echoed,
        Err(error) => {
            tracing::debug!(%error, "the echo of a probe has failed");
            PathProbeResult::Stalled
        }
    }
}

/// Sends the large bytes, and compares their echo. A slow way passes, as long as it makes progress.
async fn exchange(stream: MaybeTlsStream, stall_max: Duration) -> io::Result<()> {
    let sent = Vec::from_iter((0..=u8::MAX).cycle().take(ECHO_BYTES));
    let (mut from, mut to) = split(stream);
    let sending = async {
        to.write_all(&sent).await?;
        to.flush().await
    };
    let receiving = async {
        let mut echoed = Vec::with_capacity(ECHO_BYTES);
        while echoed.len() < ECHO_BYTES {
            let count = timeout(stall_max, from.read_buf(&mut echoed)).await??;
            if count == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        (echoed == sent).ok_or_else(|| damaged("an echo"))
    };
    tokio::try_join!(sending, receiving).map(drop)
}

#[cfg(test)]
mod tests {
    use super::PathProbeResult::*;
    use super::*;
    use std::cell::RefCell;
    use std::future::ready;

    #[tokio::test]
    async fn a_way_is_faulty_only_if_its_store_is_alive() {
        for (case, direct, relayed, expected) in [
            ("sound", [Echoed, Echoed], Echoed, false),
            ("down", [Refused, Refused], Unanswered, false),
            (
                "paused, or 0.2.0",
                [Unanswered, Unanswered],
                Unanswered,
                false,
            ),
            (
                "pauses in a probe",
                [Stalled, Unanswered],
                Unanswered,
                false,
            ),
            ("dies in a probe", [Stalled, Refused], Unanswered, false),
            ("has just resumed", [Unanswered, Echoed], Echoed, false),
            ("one hiccup", [Stalled, Echoed], Echoed, false),
            ("small MTU, no relay", [Stalled, Stalled], Unanswered, true),
            ("small MTU, TLS", [Unanswered, Unanswered], Echoed, true),
        ] {
            let results = RefCell::new(direct.into_iter());
            let direct = || ready(results.borrow_mut().next().unwrap());
            let verdict = judge(direct, || ready(relayed)).await;
            assert_eq!(verdict == PathHealth::Faulty, expected, "{case}");
        }
    }

    #[test]
    fn a_dead_way_needs_proof_or_a_long_time() {
        use PathHealth::*;
        let mut history = PathHealthHistory::default();
        let verdicts = [
            Unknown, Faulty, Sound, Sound, Unknown, Unknown, Unknown, Sound, Sound, Sound,
        ];
        let dead = verdicts.map(|it| u8::from(history.is_dead_after(it)));
        assert_eq!(dead, [0, 1, 1, 1, 1, 1, 1, 1, 1, 0]);
        history.is_dead_after(Faulty);
        let rounds = (1..1_000).find(|_| !history.is_dead_after(Unknown));
        assert_eq!(rounds, Some(ROUNDS_REMEMBERED));
    }
}
