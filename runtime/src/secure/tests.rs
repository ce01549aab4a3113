//! Certificates of `issue`, on real connections between a dialer and a gate.

use super::dir::{CA, REVOKED, SecureDir, stem};
use super::reload::CredentialWatcher;
use super::{SecureOptions, issue_certs};
use rangekv_net::acceptor::{Acceptor, ConnectionRules, PeerInfo};
use rangekv_net::dial::Dialer;
use rangekv_net::greeting::StoreHandshake;
use rangekv_net::link;
use rangekv_net::poll::{Events, Poll, Readiness};
use rangekv_net::relay::{self, Relay};
use rangekv_net::socket::Socket;
use rangekv_net::stream::MaybeTlsStream;
use rangekv_net::tls::{LINK, Principal, Role, TlsContext};
use rangekv_proto::StoreId;
use std::io::{self, ErrorKind, Write};
use std::net::Shutdown;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

const DAY: Duration = Duration::from_secs(86_400);

struct Authority {
    dir: SecureDir,
    _root: tempfile::TempDir,
}

impl Authority {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let dir = SecureDir(root.path().join("certs"));
        issue_certs::create_authority(&dir).unwrap();
        Authority { dir, _root: root }
    }

    fn tls(&self, who: &str, allows_plain: bool) -> Option<Arc<TlsContext>> {
        let who: Principal = who.parse().unwrap();
        issue_certs::create_certificate(&self.dir, &self.dir, &who, &[], 2).unwrap();
        let pem = self.dir.pem(Some(&stem(&who))).unwrap();
        Some(TlsContext::new(pem.parse().unwrap(), allows_plain))
    }

    fn watch(&self, who: &str) -> anyhow::Result<CredentialWatcher> {
        let options = SecureOptions {
            dir: self.dir.clone(),
            allow_plain: false,
            public: Vec::new(),
            client_certificates: false,
        };
        CredentialWatcher::open(&options, who.parse().unwrap())
    }
}

async fn gate(rules: ConnectionRules) -> Acceptor {
    Acceptor::new(TcpListener::bind("127.0.0.1:0").await.unwrap(), rules)
}

/// Both ends of a connection to a port with `tls`, or the dialer's error.
async fn connect(
    dialer: &Dialer,
    tls: Option<Arc<TlsContext>>,
) -> io::Result<(MaybeTlsStream, MaybeTlsStream, Arc<PeerInfo>)> {
    let mut gate = gate(ConnectionRules {
        tls,
        ..ConnectionRules::default()
    })
    .await;
    let address = gate.local_addr()?.to_string();
    let accepting = async { Ok(gate.next().await) };
    let (near, (far, visitor)) = tokio::try_join!(dialer.open(&address, None), accepting)?;
    Ok((near, far, visitor))
}

#[tokio::test]
async fn a_dialer_accepts_only_the_store_that_it_means() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    // Not even a node that allows plain connections passes over a wrong certificate.
    let tls = ours.tls("store/n1", true);
    let dialer = Dialer::new(tls.clone()).expecting("n2");
    let (_, _, visitor) = connect(&dialer, ours.tls("store/n2", false)).await.unwrap();
    assert_eq!(visitor.principal, "store/n1".parse().ok());
    tls.unwrap().set_revoked(vec!["store/n2".parse().unwrap()]);
    for (server, why) in [
        (
            ours.tls("store/n3", false),
            "that of store/n3, not of store/n2",
        ),
        (ours.tls("operator/n2", false), "invalid peer certificate"),
        (theirs.tls("store/n2", false), "UnknownIssuer"),
        (ours.tls("store/n2", false), "store/n2 is revoked"),
    ] {
        let error = connect(&dialer, server).await.err().unwrap();
        assert!(error.to_string().contains(why), "{error}");
    }
}

/// The relay must not be able to pose as the target, nor to hand the caller to another store.
#[tokio::test]
async fn tls_goes_through_a_relay_to_the_store_that_is_meant() {
    const UNREACHABLE: &str = "127.0.0.1:1";
    let ours = Authority::new();
    let gate_of = |who| {
        gate(ConnectionRules {
            tls: ours.tls(who, false),
            protocols: &[LINK],
            ..ConnectionRules::default()
        })
    };
    let (mut target, mut between) = (gate_of("store/n2").await, gate_of("store/n3").await);
    let [to_target, to_relay] = [&target, &between].map(|it| it.local_addr().unwrap().to_string());
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = between.next().await;
            let (_, wanted) = link::read_greeting(&mut stream).await.unwrap();
            assert_eq!(wanted, link::ConnectionKind::Tunnel(StoreId(2)));
            drop(relay::serve(stream, &to_target).await);
        }
    });
    let dialer = Dialer::new(ours.tls("store/n1", false));
    dialer.use_relays(
        tokio::runtime::Handle::current(),
        Box::new(move |_| {
            vec![Relay {
                name: "n3".into(),
                address: to_relay.clone(),
                greeting: StoreHandshake::from_bytes(&[0; StoreHandshake::BYTES]),
                target: StoreId(2),
            }]
        }),
    );
    for name in ["n2", "n3"] {
        let dialer = dialer.expecting(name);
        let (near, (mut far, visitor)) =
            tokio::join!(dialer.open(UNREACHABLE, None), target.next());
        if name == "n3" {
            let error = near.err().unwrap().to_string();
            assert!(
                error.contains("that of store/n2, not of store/n3"),
                "{error}"
            );
            continue;
        }
        let mut near = near.unwrap();
        assert_eq!(near.relay.as_deref(), Some("n3"));
        assert_eq!(visitor.principal, "store/n1".parse().ok());
        near.write_u8(7).await.unwrap();
        near.flush().await.unwrap();
        assert_eq!(far.read_u8().await.unwrap(), 7);
    }
}

#[tokio::test]
async fn only_a_dialer_that_allows_it_goes_on_without_tls() {
    let ours = Authority::new();
    let mut plain = gate(ConnectionRules::default()).await;
    let address = plain.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        loop {
            plain.next().await;
        }
    });
    for allows_plain in [false, true] {
        let opened = Dialer::new(ours.tls("store/n1", allows_plain))
            .open(&address, None)
            .await;
        assert_eq!(opened.is_ok(), allows_plain);
    }
}

/// Waits for an event of edge-triggered epoll. A promise that the socket breaks shows as an event that never comes.
fn next_event(poll: &Poll, ready: &mut Readiness) {
    let mut events = Events::new();
    poll.wait(&mut events, Some(Duration::from_secs(60)))
        .unwrap();
    ready.note(events.first().expect("an event").1);
}

fn send_all(mut socket: &Socket, mut bytes: &[u8]) {
    let (poll, _waker) = Poll::new().unwrap();
    poll.add(socket, 0).unwrap();
    for size in [1, 17, 16_384, 70_001, 1 << 20].into_iter().cycle() {
        let mut chunk;
        (chunk, bytes) = bytes.split_at(size.min(bytes.len()));
        while !chunk.is_empty() {
            match socket.write(chunk) {
                Err(e) if e.kind() == ErrorKind::WouldBlock => {
                    next_event(&poll, &mut Readiness::default())
                }
                written => chunk = &chunk[written.unwrap()..],
            }
        }
        if bytes.is_empty() {
            return;
        }
    }
}

fn receive(socket: &Socket, bytes: usize) -> Vec<u8> {
    let (poll, _waker) = Poll::new().unwrap();
    poll.add(socket, 0).unwrap();
    let mut ready = Readiness {
        read: true,
        ..Readiness::default()
    };
    let (mut all, mut scratch) = (Vec::new(), vec![0; 64 << 10]);
    let mut sizes = [3, 500, 16_384, 64 << 10].into_iter().cycle();
    while all.len() < bytes {
        while !ready.read {
            next_event(&poll, &mut ready);
        }
        match ready
            .read(socket, &mut scratch[..sizes.next().unwrap()])
            .unwrap()
        {
            Some(0) => break,
            count => all.extend_from_slice(&scratch[..count.unwrap_or(0)]),
        }
    }
    all
}

#[tokio::test]
async fn sockets_with_tls_lose_nothing_while_threads_read_and_write() {
    let ours = Authority::new();
    let dialer = Dialer::new(ours.tls("store/n1", false));
    let (mut near, mut far, _) = connect(&dialer, ours.tls("store/n2", false)).await.unwrap();
    near.write_all(b"early").await.unwrap();
    near.flush().await.unwrap();
    assert_eq!(far.read_u8().await.unwrap(), b'e');
    let ends = [near, far].map(|end| end.into_socket().unwrap());
    assert_eq!(receive(&ends[1], 4), b"arly");

    let bytes = (0..=250).collect::<Vec<u8>>().repeat(40_000);
    std::thread::scope(|threads| {
        for end in &ends {
            // Less than one write, so that writes are repeated.
            rustix::net::sockopt::set_socket_send_buffer_size(end, 16 << 10).unwrap();
            threads.spawn(|| send_all(end, &bytes));
            threads.spawn(|| assert!(receive(end, bytes.len()) == bytes));
        }
    });
    send_all(&ends[0], b"last");
    ends[0].shutdown(Shutdown::Write).unwrap();
    assert_eq!(receive(&ends[1], usize::MAX), b"last");
}

#[tokio::test]
async fn an_unauthenticated_connection_has_few_bytes_and_little_time() {
    let unauthenticated_time_max = Duration::from_millis(100);
    let mut gate = gate(ConnectionRules {
        unauthenticated_time_max,
        ..ConnectionRules::default()
    })
    .await;
    let address = gate.local_addr().unwrap();
    for trusted in [false, true] {
        let mut client = TcpStream::connect(address).await.unwrap();
        tokio::spawn(async move { client.write_all(&vec![0; 1 << 20]).await });
        let (mut stream, visitor) = gate.next().await;
        if trusted {
            visitor.trust();
            tokio::time::sleep(unauthenticated_time_max * 2).await;
        }
        let mut read = Vec::new();
        let ended = stream.read_to_end(&mut read).await.map_err(|e| e.kind());
        assert_eq!(ended, trusted.then_some(1 << 20).ok_or(ErrorKind::TimedOut));
        assert!(trusted || read.len() <= 32 << 10);
    }
}

#[tokio::test]
async fn the_host_with_the_most_unauthenticated_connections_makes_room() {
    let mut gate = gate(ConnectionRules {
        unauthenticated_max: 3,
        unauthenticated_time_max: DAY,
        ..ConnectionRules::default()
    })
    .await;
    let mut ends = Vec::new();
    for host in [2, 3, 3, 3, 3, 3] {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        let client = socket.connect(gate.local_addr().unwrap()).await.unwrap();
        ends.push((client, gate.next().await.0));
    }
    let mut stay = Vec::new();
    for (_, stream) in &mut ends {
        stay.push(stream.write_all(b"x").await.is_ok());
    }
    assert_eq!(stay, [true, false, false, true, true, true]);
}

#[tokio::test]
async fn a_faulty_file_keeps_neither_the_node_from_serving_nor_a_token_valid() {
    let ours = Authority::new();
    ours.tls("store/n1", false);
    let mut watch = ours.watch("store/n1").unwrap();
    let (access, dir) = (watch.access.clone(), &ours.dir);
    let bearer = |file| format!("Bearer {}", dir.read(file).unwrap());
    let tokens = ["token.operator.admin", "token.reader.monitor"].map(bearer);
    let dialer = Dialer::new(ours.tls("client/app", false));
    let admitted = async || {
        let (_, _, visitor) = connect(&dialer, access.tls.clone()).await.unwrap();
        let admit = |token: &String| {
            access
                .admit(&visitor, Some(token.as_bytes()), "look", Role::Reader)
                .is_ok()
        };
        tokens.each_ref().map(admit)
    };
    assert_eq!(admitted().await, [true, true]);

    dir.write("node.n1.key", "-----BEGIN hush").unwrap();
    dir.write("token.reader.short", "hush").unwrap();
    dir.write("token.store.n2", &"hush".repeat(10)).unwrap();
    dir.write(REVOKED, "hush\n# a comment\n\nreader/monitor\n")
        .unwrap();
    std::fs::remove_file(dir.path("token.operator.admin")).unwrap();
    let faults = watch.poll();
    assert_eq!(faults.len(), 4, "{faults:?}");
    assert!(!format!("{faults:?}").contains("hush"), "{faults:?}");
    assert_eq!(admitted().await, [false, false]);
}

#[test]
fn a_node_knows_when_its_certificate_or_the_authority_ends() {
    let ours = Authority::new();
    ours.tls("store/n1", false);
    let mut watch = ours.watch("store/n1").unwrap();
    let days_left = |watch: &CredentialWatcher| {
        let ends_ms = watch
            .access
            .certificate
            .read()
            .clone()
            .unwrap()
            .usable_until_ms();
        (ends_ms - crate::clock::wall_ms()).div_ceil(DAY.as_millis() as u64)
    };
    assert_eq!(days_left(&watch), 2);
    let n1 = "store/n1".parse().unwrap();
    issue_certs::create_certificate(&ours.dir, &ours.dir, &n1, &[], 20 * 365).unwrap();
    assert!(watch.poll().is_empty());
    assert_eq!(days_left(&watch) / 365, 10);
}

#[test]
fn a_node_starts_only_with_a_valid_certificate_of_its_own() {
    let ours = Authority::new();
    let certificates = ours.tls("store/n1", false).unwrap().certificates();
    assert!(certificates.check_in(DAY).is_ok() && certificates.check_in(DAY * 3).is_err());
    let refusal = |who| format!("{:#}", ours.watch(who).err().unwrap());
    let copy = |from, to| ours.dir.write(to, &ours.dir.read(from).unwrap()).unwrap();
    copy("client.admin.crt", "node.admin.crt");
    copy("node.n1.key", "node.admin.key");
    assert!(refusal("store/admin").contains("the key does not fit"));
    copy("client.admin.key", "node.admin.key");
    assert!(refusal("store/admin").contains("is the certificate of operator/admin"));

    let before = ours.dir.read(CA).unwrap();
    assert!(issue_certs::create_authority(&ours.dir).is_err());
    assert_eq!(ours.dir.read(CA).unwrap(), before);
    issue_certs::rotate_authority(&ours.dir).unwrap();
    assert!(ours.watch("store/n1").is_ok());
    assert_eq!(issue_certs::retire_authorities(&ours.dir).unwrap(), 1);
    assert!(refusal("store/n1").contains("UnknownIssuer"));
}
