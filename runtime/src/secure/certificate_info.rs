//! Reads the names and the end of a certificate, for renewals, health checks and metrics.

use rangekv_net::tls::Role;
use std::net::IpAddr;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::pem::Pem as Block;

/// The names and the end of a certificate. Times are ms since the Unix epoch.
#[derive(Clone, Debug, Default)]
pub struct CertificateInfo {
    /// The earliest end of the certificate and its intermediates.
    pub ends_ms: u64,
    /// `None` = the authority that has signed it is not known.
    pub authority_ends_ms: Option<u64>,
    /// IP addresses and DNS names.
    pub hosts: Vec<String>,
    pub role: Option<Role>,
}

impl CertificateInfo {
    /// Takes texts in PEM. `None` = `chain` holds no certificate.
    pub fn of(chain: &str, authorities: &str) -> Option<Self> {
        let [chain, authorities] = [chain, authorities]
            .map(|text| Vec::from_iter(Block::iter_from_buffer(text.as_bytes()).flatten()));
        let chain = Vec::from_iter(chain.iter().filter_map(|it| it.parse_x509().ok()));
        let end_ms =
            |it: &X509Certificate<'_>| it.validity().not_after.timestamp().max(0) as u64 * 1_000;
        let issuer = chain.last()?.issuer();
        let authorities = authorities.iter().filter_map(|it| it.parse_x509().ok());
        let authorities = authorities.filter(|it| it.subject() == issuer);
        let names = chain[0].subject_alternative_name().ok().flatten();
        let names = names.map_or(&[][..], |it| &it.value.general_names);
        let host = |name: &GeneralName<'_>| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let address = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                Some(address.ok()?.to_string())
            }
            _ => None,
        };
        // The URI of a principal ends with `ROLE/NAME`.
        let role = |name: &GeneralName<'_>| match name {
            GeneralName::URI(uri) => uri.rsplit(['/', ':']).nth(1)?.parse().ok(),
            _ => None,
        };
        Some(CertificateInfo {
            ends_ms: chain.iter().map(end_ms).min()?,
            authority_ends_ms: authorities.map(|it| end_ms(&it)).max(),
            hosts: names.iter().filter_map(host).collect(),
            role: names.iter().find_map(role),
        })
    }

    /// When the certificate ends, or its authority if that is earlier.
    pub fn usable_until_ms(&self) -> u64 {
        self.ends_ms.min(self.authority_ends_ms.unwrap_or(u64::MAX))
    }

    /// Whether a client that connects to `host` accepts the certificate. A `*` stands for one label (RFC 6125).
    pub fn covers(&self, host: &str) -> bool {
        let names = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(address) => vec![address.to_string()],
            Err(_) => {
                let host = host.trim_end_matches('.');
                let wildcard = host.split_once('.').map(|it| format!("*.{}", it.1));
                Vec::from_iter(wildcard.into_iter().chain([host.to_owned()]))
            }
        };
        let is_named = |name: &String| self.hosts.iter().any(|it| it.eq_ignore_ascii_case(name));
        names.iter().any(is_named)
    }
}
