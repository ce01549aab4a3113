//! Reaches a store through a third one, while the direct way fails.
//!
//! The caller greets the relay as for a link, and names the target. The relay connects to the target's port, answers, and then copies
//! bytes in both directions, as a proxy does for HTTP's `CONNECT`. So links, snapshots and gRPC calls all pass. With TLS, the greeting and
//! its answer are encrypted, and the bytes behind them are a second TLS session from the caller to the target, which the relay can't read.
//!
//! ```text
//! tunnel = MAGIC_RELAY | greeting | target:u64 | the target's bytes      (the answer is that of a link)
//! ```
//!
//! The direct way fails if it accepts no connection, or if a [`probe`] finds that it carries no data.
//!
//! Invariant: a relay connects only to a store of its cluster, and only directly. So a tunnel has one relay, and makes no loop.

pub mod probe;

use crate::dial::{CONNECT_TIME_MAX, Dialer, tcp};
use crate::frame::MAGIC_RELAY;
use crate::greeting::StoreHandshake;
use crate::link;
use crate::stream::MaybeTlsStream;
use crate::tls::LINK;
use parking_lot::Mutex;
use rangekv_proto::StoreId;
use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use tokio::io::{BufReader, copy_buf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The direct way is tried alone for so long.
const HEAD_START: Duration = Duration::from_millis(100);
/// After all relays have failed, none is asked for that address for so long. Most often its store is down.
const PAUSE: Duration = Duration::from_secs(1);
/// The direct way counts as mended when so many connections in a row have succeeded, one in each [`PROBE_EVERY`].
const PROBES: u32 = 3;
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// A relay's buffer for each direction.
const BUFFER_BYTES: usize = 64 << 10;

/// A store that may pass bytes on to the `target`.
pub struct Relay {
    /// The name in its certificate.
    pub name: String,
    /// Its own `host:port`.
    pub address: String,
    /// From this store to the relay.
    pub greeting: StoreHandshake,
    /// The store that the caller wants to reach.
    pub target: StoreId,
}

/// Lists the relays for an address: none, unless it is that of another store.
pub type RelayFinder = Box<dyn Fn(&str) -> Vec<Relay> + Send + Sync>;

/// The relays that the dialers of one process know. At first there are none.
#[derive(Default)]
pub(crate) struct RelayTable {
    pub find: OnceLock<(RelayFinder, Handle)>,
    ways: probe::SuspectWays,
    /// When all relays have last failed, by the address of the target.
    failed: Mutex<BTreeMap<String, Instant>>,
}

impl RelayTable {
    /// A connection to `address`, and the name of its relay if it has one. The error is that of the direct way.
    pub async fn connect(
        &self,
        dialer: &Dialer,
        address: &str,
    ) -> io::Result<(TcpStream, Option<String>)> {
        let (mut direct, mut tunnel) = (pin!(tcp(address)), pin!(self.tunnel(dialer, address)));
        // A dead way may accept connections, so there the relays have the head start.
        if dialer.is_way_dead(address) {
            match timeout(CONNECT_TIME_MAX / 2, &mut tunnel).await {
                Ok(Some(tunnel)) => return Ok(tunnel),
                Ok(None) => return Ok((direct.await?, None)),
                Err(_) => tracing::debug!(address, "the relays are slow"),
            }
        }
        let ended = match timeout(HEAD_START, &mut direct).await {
            Ok(ended) => ended,
            Err(_) => tokio::select! {
                biased;
                ended = &mut direct => ended,
                tunnel = &mut tunnel => return match tunnel {
                    Some(tunnel) => Ok(tunnel),
                    None => Ok((direct.await?, None)),
                },
            },
        };
        match ended {
            Ok(tcp) => Ok((tcp, None)),
            Err(error) => tunnel.await.ok_or(error),
        }
    }

    /// Asks all relays at once, and takes the first that connects.
    async fn tunnel(&self, dialer: &Dialer, address: &str) -> Option<(TcpStream, Option<String>)> {
        let failed = self.failed.lock().get(address).copied();
        if failed.is_some_and(|at| at.elapsed() < PAUSE) {
            return None;
        }
        let mut asked = JoinSet::new();
        for relay in self.find.get()?.0(address) {
            asked.spawn(open(dialer.expecting(&relay.name), relay));
        }
        while let Some(opened) = asked.join_next().await {
            match opened.map_err(io::Error::other).and_then(|opened| opened) {
                Ok((tcp, relay)) => return Some((tcp, Some(relay))),
                Err(error) => tracing::debug!(address, %error, "a relay does not reach a store"),
            }
        }
        let mut failed = self.failed.lock();
        failed.retain(|_, at| at.elapsed() < PAUSE);
        failed.insert(address.to_owned(), Instant::now());
        None
    }
}

async fn open(dialer: Dialer, relay: Relay) -> io::Result<(TcpStream, String)> {
    let (greeting, target) = (relay.greeting.to_bytes(), relay.target.0.to_le_bytes());
    let hello = [&MAGIC_RELAY[..], &greeting, &target].concat();
    let connecting = dialer.secure(Some(LINK), || async {
        Ok((tcp(&relay.address).await?, None))
    });
    let greeted = link::greet(connecting, &hello).await?;
    let stream = greeted.map_err(io::Error::other)?;
    Ok((stream.into_tcp(), relay.name))
}

/// The relay's part, once it has accepted the greeting on `stream`: connects to `address`, and copies until either side ends.
pub async fn serve(mut stream: MaybeTlsStream, address: &str) -> io::Result<()> {
    let connected = timeout(CONNECT_TIME_MAX / 2, tcp(address)).await;
    let mut target = match connected.unwrap_or_else(|late| Err(late.into())) {
        Ok(target) => target,
        Err(error) => return link::answer(&mut stream, Some(&format!("{address}: {error}"))).await,
    };
    link::answer(&mut stream, None).await?;
    let mut caller = stream.into_tcp();
    let ((from_caller, mut to_caller), (from_target, mut to_target)) =
        (caller.split(), target.split());
    let mut from_caller = BufReader::with_capacity(BUFFER_BYTES, from_caller);
    let mut from_target = BufReader::with_capacity(BUFFER_BYTES, from_target);
    // Neither links nor gRPC close only one direction.
    let ended = tokio::select! {
        ended = copy_buf(&mut from_caller, &mut to_target) => ended,
        ended = copy_buf(&mut from_target, &mut to_caller) => ended,
    };
    ended.map(drop)
}

/// Ends when the direct way to `address` has worked for some seconds, and is not dead.
pub async fn direct_way_mended(dialer: &Dialer, address: &str) {
    let mut successes = 0;
    while successes < PROBES || dialer.is_way_dead(address) {
        sleep(PROBE_EVERY).await;
        let works = matches!(timeout(PROBE_EVERY / 4, tcp(address)).await, Ok(Ok(_)));
        successes = if works { successes + 1 } else { 0 };
    }
}
