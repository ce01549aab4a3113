//! TLS 1.2 and 1.3: a process's certificates, and the rules by which it checks those of others.
//!
//! A server asks for a client's certificate, and verifies one that is shown. The frontend decides what a client without
//! one may do. A caller knows a store by the [`Principal`] in its certificate, not by its host: stores change their
//! addresses.
//!
//! Sessions are never resumed. So every connection is checked against the certificates of that moment.

mod principal;

pub use principal::{Principal, Role};

use anyhow::{Context, ensure};
use parking_lot::RwLock;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{self, CryptoProvider};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The name of a protocol that is agreed on in the handshake (ALPN).
pub type Protocol = &'static [u8];
/// HTTP/1.1.
pub const HTTP1: Protocol = b"http/1.1";
/// HTTP/2, and so gRPC.
pub const HTTP2: Protocol = b"h2";
/// A [link](crate::link) between stores.
pub const LINK: Protocol = b"rangekv-link";

/// The TLS of a process. Its certificates can be replaced; open connections go on.
pub struct TlsContext {
    certificates: RwLock<Arc<Certificates>>,
    revoked: RwLock<Vec<Principal>>,
    allows_plain: bool,
}

impl TlsContext {
    /// With `allows_plain`, the process also talks to clients and stores that have no TLS.
    pub fn new(certificates: Certificates, allows_plain: bool) -> Arc<Self> {
        Arc::new(TlsContext {
            certificates: RwLock::new(Arc::new(certificates)),
            revoked: RwLock::default(),
            allows_plain,
        })
    }

    /// The certificates that new connections use.
    pub fn certificates(&self) -> Arc<Certificates> {
        self.certificates.read().clone()
    }

    /// New connections use `certificates` from now on.
    pub fn replace(&self, certificates: Certificates) {
        *self.certificates.write() = Arc::new(certificates);
    }

    /// Replaces the list of those who are refused in spite of a valid certificate.
    pub fn set_revoked(&self, revoked: Vec<Principal>) {
        *self.revoked.write() = revoked;
    }

    /// Fails if `principal` is revoked.
    pub fn check_revoked(&self, principal: &Principal) -> Result<(), String> {
        if self.revoked.read().contains(principal) {
            return Err(format!("{principal} is revoked"));
        }
        Ok(())
    }

    /// See [`new`](Self::new).
    pub fn allows_plain(&self) -> bool {
        self.allows_plain
    }

    /// Accepts the first of `protocols` that the client offers.
    pub(crate) fn acceptor(&self, protocols: &[Protocol]) -> io::Result<TlsAcceptor> {
        let config = self.certificates().server.clone();
        let mut config = config.ok_or_else(|| io::Error::other("a server needs a certificate"))?;
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Arc::new(config).into())
    }

    pub(crate) fn connector(&self, protocol: Option<Protocol>) -> TlsConnector {
        let mut config = self.certificates().client.clone();
        config.alpn_protocols = protocol.iter().map(|name| name.to_vec()).collect();
        Arc::new(config).into()
    }
}

/// The authorities that a process trusts, and its own certificate, if it has one.
pub struct Certificates {
    client: ClientConfig,
    server: Option<ServerConfig>,
    of_clients: Arc<dyn ClientCertVerifier>,
    of_stores: Arc<StoreCertVerifier>,
    /// The process's own certificate first.
    chain: Vec<CertificateDer<'static>>,
}

impl Certificates {
    /// Reads PEM: the certificates of `authorities`, and the process's `own` chain and private key.
    ///
    /// Fails if the key is not the certificate's, or if a process with the same authorities would refuse the
    /// certificate now. No error quotes its input.
    pub fn from_pem(authorities: &[u8], own: Option<(&[u8], &[u8])>) -> anyhow::Result<Self> {
        let provider = Arc::new(provider());
        let mut roots = RootCertStore::empty();
        for authority in chain_of(authorities).context("the authority's file")? {
            roots
                .add(authority)
                .context("the authority's certificate")?;
        }
        let roots = Arc::new(roots);
        let of_clients =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
                .allow_unauthenticated()
                .build()?;
        let of_stores = Arc::new(StoreCertVerifier {
            roots,
            algorithms: provider.signature_verification_algorithms,
        });
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(of_stores.clone());
        let (mut client, server, chain) = match own {
            None => (client.with_no_client_auth(), None, Vec::new()),
            Some((chain, key)) => {
                let chain = chain_of(chain).context("the certificate's file")?;
                let key = PrivateKeyDer::from_pem_slice(key).ok();
                let key =
                    key.context("the key's file: expected a private key in PEM, not encrypted")?;
                let mut server = ServerConfig::builder_with_provider(provider)
                    .with_safe_default_protocol_versions()?
                    .with_client_cert_verifier(of_clients.clone())
                    .with_single_cert(chain.clone(), key.clone_key())
                    .context("the key does not fit the certificate")?;
                server.session_storage = Arc::new(NoServerSessionStorage {});
                server.send_tls13_tickets = 0;
                (
                    client.with_client_auth_cert(chain.clone(), key)?,
                    Some(server),
                    chain,
                )
            }
        };
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        let certificates = Certificates {
            client,
            server,
            of_clients,
            of_stores,
            chain,
        };
        certificates.check_in(Duration::ZERO)?;
        Ok(certificates)
    }

    /// Whom the process's own certificate names.
    pub fn principal(&self) -> Option<Principal> {
        self.chain.first().map(Principal::of)
    }

    /// Fails if others will refuse the process's own certificate when `time` has passed.
    pub fn check_in(&self, time: Duration) -> anyhow::Result<()> {
        let Some((own, between)) = self.chain.split_first() else {
            return Ok(());
        };
        let at = UnixTime::since_unix_epoch(Duration::from_secs(UnixTime::now().as_secs()) + time);
        let mut checked = self
            .of_clients
            .verify_client_cert(own, between, at)
            .map(drop);
        if Principal::of(own).role == Role::Store {
            checked = checked.and_then(|()| self.of_stores.verify(own, between, at));
        }
        checked.context("others would refuse the certificate")
    }
}

#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange; docs/reference/security.md says so"
)]
fn provider() -> CryptoProvider {
    use crypto::ring::kx_group::{SECP256R1, X25519};
    CryptoProvider {
        // Clients guess X25519. If it had P-384, rustls would insist on that: another round trip, and a slower curve.
        kx_groups: vec![X25519, SECP256R1],
        ..crypto::ring::default_provider()
    }
}

fn chain_of(pem: &[u8]) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    // The parser's errors quote lines, which may be those of a key.
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let chain = chain.unwrap_or_default();
    ensure!(!chain.is_empty(), "expected certificates in PEM");
    Ok(chain)
}

/// Verifies a server's certificate as usual, but asks for the role `store` in place of a host name.
#[derive(Debug)]
struct StoreCertVerifier {
    roots: Arc<RootCertStore>,
    algorithms: crypto::WebPkiSupportedAlgorithms,
}

impl StoreCertVerifier {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        let algorithms = self.algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, between, now, algorithms)?;
        let other = Principal::of(certificate);
        if other.role != Role::Store {
            let why = format!("the certificate is that of {other}, not of a store");
            return Err(rustls::Error::General(why));
        }
        Ok(())
    }
}

impl ServerCertVerifier for StoreCertVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        between: &[CertificateDer<'_>],
        _host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify(certificate, between, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
