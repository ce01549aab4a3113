//! TLS to a Redis.
//!
//! Without a file of authorities, those of the system count, and the certificate must have the server's name. With such a file, any
//! certificate from it counts, as in redis-cli: Redis's own instructions make certificates without names, and a cluster names its nodes by
//! their IP addresses.
//!
//! Those instructions, and plain `openssl x509 -req`, also make certificates of X.509's version 1, which rustls refuses. They are checked
//! here, and need TLS 1.3.

use crate::{Error, Result};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime,
};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use x509_parser::prelude::{X509Certificate, X509Version, parse_x509_certificate};

/// Files in PEM.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// The authorities to trust.
    pub authorities: Option<PathBuf>,
    /// Our own certificate, and its key.
    pub own: Option<(PathBuf, PathBuf)>,
}

fn unusable(path: &Path, why: impl std::fmt::Display) -> Error {
    Error::Refused(format!("{}: {why}", path.display()))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let all = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let all = all.map_err(|error| unusable(path, error))?;
    let empty = || unusable(path, "it holds no certificate in PEM");
    Some(all).filter(|all| !all.is_empty()).ok_or_else(empty)
}

impl TlsFiles {
    /// Reads the files.
    pub fn read(&self) -> Result<Arc<ClientConfig>> {
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange; docs/reference/security.md says so"
        )]
        let provider = Arc::new(crypto::ring::default_provider());
        let algorithms = provider.signature_verification_algorithms;
        let mut roots = RootCertStore::empty();
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions();
        let builder = builder.expect("ring has these versions");
        let builder = if let Some(path) = &self.authorities {
            let listed = certificates(path)?;
            roots.add_parsable_certificates(listed.clone());
            builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyNameVerifier {
                    roots,
                    listed,
                    algorithms,
                }))
        } else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            builder.with_root_certificates(roots)
        };
        let Some((certificate, key)) = &self.own else {
            return Ok(Arc::new(builder.with_no_client_auth()));
        };
        let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| unusable(key, error))?;
        let secret = provider.key_provider.load_private_key(secret);
        let secret = secret.map_err(|error| unusable(key, error))?;
        let own = CertifiedKey::new(certificates(certificate)?, secret);
        if of_version_1(&own.cert[0]).is_none() {
            own.keys_match()
                .map_err(|error| unusable(certificate, error))?;
        }
        let resolver = Arc::new(SingleCertAndKey::from(own));
        Ok(Arc::new(builder.with_client_cert_resolver(resolver)))
    }
}

fn of_version_1<'a>(der: &'a [u8]) -> Option<X509Certificate<'a>> {
    let (_, parsed) = parse_x509_certificate(der).ok()?;
    (parsed.version() == X509Version::V1).then_some(parsed)
}

/// Accepts the certificates that are `listed`, and those that one of them has signed.
#[derive(Debug)]
struct AnyNameVerifier {
    roots: RootCertStore,
    listed: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

type TlsResult<T> = Result<T, rustls::Error>;

impl ServerCertVerifier for AnyNameVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> TlsResult<ServerCertVerified> {
        if self.listed.iter().any(|listed| listed == own) {
            return Ok(ServerCertVerified::assertion());
        }
        if let Some(own) = of_version_1(own) {
            let mut listed = self.listed.iter().flat_map(|it| parse_x509_certificate(it));
            if !listed.any(|(_, it)| own.verify_signature(Some(it.public_key())).is_ok()) {
                return Err(CertificateError::UnknownIssuer.into());
            }
            own.validity().is_valid().ok_or(CertificateError::Expired)?;
        } else {
            let (own, algorithms) = (ParsedCertificate::try_from(own)?, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&own, &self.roots, chain, now, algorithms)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> TlsResult<HandshakeSignatureValid> {
        crypto::verify_tls12_signature(message, own, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> TlsResult<HandshakeSignatureValid> {
        let Some(own) = of_version_1(own) else {
            return crypto::verify_tls13_signature(message, own, signed, &self.algorithms);
        };
        let key = SubjectPublicKeyInfoDer::from(own.public_key().raw);
        crypto::verify_tls13_signature_with_raw_key(message, &key, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
