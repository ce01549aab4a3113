//! Makes an authority, certificates and secrets. Keys are ECDSA P-256, which every client knows.

use super::certificate_info::CertificateInfo;
use super::dir::{
    ADMIN, CA, CA_KEY, DYNAMO_CREDENTIALS, REDIS_PASSWORD, REVOKED, SecureDir, TOKEN, stem,
};
use anyhow::{Context, ensure};
use rangekv_net::tls::{Certificates, Principal, Role};
use rangekv_proto::hex::hex;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

/// How long a certificate is valid unless asked otherwise. Apple's systems refuse more than 825 days.
pub const DAYS: u32 = 730;
/// How long an authority is valid.
pub const AUTHORITY_DAYS: u32 = 3650;
/// Certificates are valid from a day ago, for machines whose clocks are behind.
const DAY: Duration = Duration::from_secs(86_400);
/// Every node's certificate is valid for these hosts, too.
pub const OWN_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Before the name of the authority's copy of a certificate that was written to another directory.
const ISSUED: &str = "issued.";

/// Makes an authority and the first administrator's certificate and secrets. Fails if `dir` has an authority.
pub fn create_authority(dir: &SecureDir) -> anyhow::Result<()> {
    for name in [CA, CA_KEY] {
        ensure!(
            !dir.has(name)?,
            "{} exists already; `rangekv cert rotate-ca` replaces an authority",
            dir.path(name).display()
        );
    }
    // A password or an access key that somebody has put there stays.
    if !dir.has(REDIS_PASSWORD)? {
        dir.write(REDIS_PASSWORD, &format!("{}\n", secret::<32>()?))?;
    }
    if !dir.has(DYNAMO_CREDENTIALS)? {
        let (id, key) = (secret::<8>()?.to_uppercase(), secret::<20>()?);
        let text =
            format!("[default]\naws_access_key_id = RKVA{id}\naws_secret_access_key = {key}\n");
        dir.write(DYNAMO_CREDENTIALS, &text)?;
    }
    add_authority(dir, "")?;
    let principal = |role, name| Principal::new(role, name).map_err(anyhow::Error::msg);
    let admin = principal(Role::Operator, ADMIN)?;
    create_certificate(dir, dir, &admin, &[], DAYS)?;
    create_token(dir, &admin)?;
    create_token(dir, &principal(Role::Reader, "monitor")?).map(drop)
}

/// Makes a new authority, which signs from now on. The earlier ones stay trusted.
pub fn rotate_authority(dir: &SecureDir) -> anyhow::Result<()> {
    add_authority(dir, &dir.read(CA)?)
}

/// Ends the trust in all authorities but the newest. Returns how many those were.
pub fn retire_authorities(dir: &SecureDir) -> anyhow::Result<usize> {
    const END: &str = "-----END CERTIFICATE-----";
    let all = dir.read(CA)?;
    let empty = || format!("{} holds no certificate", dir.path(CA).display());
    let (newest, earlier) = all.split_once(END).with_context(empty)?;
    dir.write(CA, &format!("{newest}{END}\n"))?;
    Ok(earlier.matches(END).count())
}

/// Makes a key and a certificate for `principal` with the authority of `dir`, and writes them to `out`. They replace
/// earlier ones. Clients reach a store at any of `hosts`. If `out` is another directory, it gets all else that the
/// principal needs.
pub fn create_certificate(
    dir: &SecureDir,
    out: &SecureDir,
    principal: &Principal,
    hosts: &[String],
    days: u32,
) -> anyhow::Result<()> {
    let no_key = || format!("{} holds no key that can sign", dir.path(CA_KEY).display());
    let signing_key = KeyPair::from_pem(&dir.read(CA_KEY)?)
        .ok()
        .with_context(no_key)?;
    let issuer = Issuer::new(authority(&signing_key), signing_key);

    let mut params = named(&principal.name, days);
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.subject_alt_names = vec![SanType::URI(principal.uri().try_into()?)];
    if principal.role == Role::Store {
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
        for host in hosts.iter().map(String::as_str).chain(OWN_HOSTS) {
            let name = host_name(host)?;
            if !params.subject_alt_names.contains(&name) {
                params.subject_alt_names.push(name);
            }
        }
    }
    let key = KeyPair::generate()?;
    let (certificate, key) = (params.signed_by(&key, &issuer)?.pem(), key.serialize_pem());
    let own = Some((certificate.as_bytes(), key.as_bytes()));
    Certificates::from_pem(dir.read(CA)?.as_bytes(), own).with_context(|| {
        format!(
            "{CA} and {CA_KEY} in {} are no authority that `rangekv cert` has made",
            dir.0.display()
        )
    })?;

    if out != dir {
        let mut shared = vec![CA.to_owned()];
        if principal.role == Role::Store {
            shared.extend([REDIS_PASSWORD, DYNAMO_CREDENTIALS].map(str::to_owned));
            shared.extend(dir.list(TOKEN)?);
            shared.extend(dir.list(REVOKED)?);
        }
        for name in shared {
            out.write(&name, &dir.read(&name)?)?;
        }
    }
    let (stem, copy) = (stem(principal), format!("{ISSUED}{}.crt", stem(principal)));
    out.write(&format!("{stem}.key"), &key)?;
    out.write(&format!("{stem}.crt"), &certificate)?;
    if out != dir || dir.has(&copy)? {
        // An authority may lie on a medium that is read only.
        if let Err(error) = dir.write(&copy, &certificate) {
            tracing::warn!(%error, "the authority keeps no copy, so a renewal needs the hosts again");
        }
    }
    Ok(())
}

/// The last certificate that was made under the name of `principal`, whose role only tells a node from a client.
pub fn earlier_certificate(
    dir: &SecureDir,
    out: &SecureDir,
    principal: &Principal,
) -> anyhow::Result<Option<CertificateInfo>> {
    for (dir, prefix) in [(dir, ISSUED), (out, ""), (dir, "")] {
        let name = format!("{prefix}{}.crt", stem(principal));
        if dir.has(&name)? {
            return Ok(CertificateInfo::of(&dir.read(&name)?, ""));
        }
    }
    Ok(None)
}

/// Makes a token for `principal`, which replaces an earlier one. Returns the name of its file.
pub fn create_token(dir: &SecureDir, principal: &Principal) -> anyhow::Result<String> {
    // A wrong directory would take a token that no node ever sees.
    dir.read(CA)?;
    let name = format!("{TOKEN}{}.{}", principal.role.name(), principal.name);
    dir.write(&name, &format!("{}\n", secret::<32>()?))?;
    Ok(name)
}

fn add_authority(dir: &SecureDir, earlier: &str) -> anyhow::Result<()> {
    let key = KeyPair::generate()?;
    let certificate = authority(&key).self_signed(&key)?;
    // In this order, the key on disk always belongs to a trusted authority.
    dir.write(CA, &(certificate.pem() + earlier))?;
    dir.write(CA_KEY, &key.serialize_pem())
}

/// An authority's name follows from its key. So two authorities never share a name, and the key is enough to sign.
fn authority(key: &KeyPair) -> CertificateParams {
    let hash = digest(&SHA256, key.public_key_raw());
    let common_name = format!("RangeKV CA {}", hex(&hash.as_ref()[..8]));
    let mut params = named(&common_name, AUTHORITY_DAYS);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn named(common_name: &str, days: u32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::CommonName, common_name);
    let now = SystemTime::now();
    (params.not_before, params.not_after) = ((now - DAY).into(), (now + DAY * days).into());
    params
}

fn host_name(host: &str) -> anyhow::Result<SanType> {
    if let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    let mut labels = host.strip_prefix("*.").unwrap_or(host).split('.');
    ensure!(
        labels.all(is_label),
        "the host {host:?}: expected an IP address or a DNS name, without a port"
    );
    Ok(SanType::DnsName(host.try_into()?))
}

/// `BYTES` random bytes, in hex.
fn secret<const BYTES: usize>() -> anyhow::Result<String> {
    let mut bytes = [0; BYTES];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.ok().context("the system gives no random numbers")?;
    Ok(hex(&bytes))
}
