//! The bytes of an object: compressed, perhaps encrypted, and with a checksum.
//!
//! ```text
//! object = "RangeKV" | format, 1 byte | key id, 8 bytes | salt, 16 bytes | body | SHA-256 of all before
//! body   = zstd(Object in protobuf)              if the key id is 0
//!        | AES-256-GCM(zstd(Object in protobuf)) otherwise
//! ```
//!
//! A skippable frame of zstd pads each object to a multiple of [`SIZE_UNIT`]. So a listing shows which objects were cut short.
//!
//! Each object has a cipher key of its own, by HKDF-SHA-256 from the secret and the salt, so the nonce is 0. The associated
//! data is all before the body, and the object's number.
//!
//! Invariant (old-archives-restore): each format stays readable. `backup/tests/archives/` has an archive of each.

use crate::pb::Object;
use bytes::Bytes;
use prost::Message;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use ring::hkdf::{HKDF_SHA256, Salt};

const MAGIC: &[u8] = b"RangeKV";
const FORMAT: u8 = 1;
const PREFIX_BYTES: usize = MAGIC.len() + 1 + 8 + 16;

/// A prime, because files are cut at powers of two.
pub(super) const SIZE_UNIT: u64 = 251;
/// The magic number of a skippable frame (RFC 8878, 3.1.2). Its length follows, in four bytes.
const SKIPPABLE: [u8; 4] = 0x184D_2A50_u32.to_le_bytes();

/// The fault of an object that no key and no newer program would make readable begins with this.
pub(crate) const DAMAGED: &str = "is damaged";
/// That of an object whose key the reader lacks begins with this.
pub(crate) const ENCRYPTED: &str = "is encrypted with the key";
/// That of an object of a later format ends with this.
pub(crate) const NEWER: &str = "needs a newer version of rangekv";

/// A shorter secret could be guessed.
const SECRET_BYTES_MIN: usize = 32;

/// The log shipper shares its cores with clients, and higher levels gain a few percent.
const ZSTD_LEVEL: i32 = 1;

/// The secrets of `--backup-key`. The first one encrypts, all of them decrypt. The default has none.
#[derive(Clone, Default)]
pub struct EncryptionKeys(Vec<Vec<u8>>);

impl EncryptionKeys {
    /// Reads a file with one secret on each line. Empty lines and lines that begin with `#` don't count. A file that is
    /// not text is one secret. The error says what is wrong, and shows no secret.
    pub fn parse(file: &[u8]) -> Result<EncryptionKeys, String> {
        let secrets: Vec<Vec<u8>> = match std::str::from_utf8(file) {
            Ok(text) => {
                let lines = text.lines().map(str::trim);
                let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
                lines.map(|line| line.as_bytes().to_vec()).collect()
            }
            Err(_) => vec![file.to_vec()],
        };
        match secrets.iter().map(Vec::len).min() {
            Some(SECRET_BYTES_MIN..) => Ok(EncryptionKeys(secrets)),
            shortest => Err(format!(
                "it has a key of {} bytes; expected {SECRET_BYTES_MIN} or more, as from `openssl rand -hex 32`",
                shortest.unwrap_or(0)
            )),
        }
    }

    /// The id of the secret that encrypts; 0 = there is none.
    pub(super) fn id(&self) -> u64 {
        self.0.first().map_or(0, |secret| id_of(secret))
    }

    /// The secret with this id; `None` for the id 0. The error is the end of a sentence about an object.
    pub(super) fn find(&self, id: u64) -> Result<Option<&[u8]>, String> {
        let found = self.0.iter().find(|secret| id_of(secret) == id);
        match (id, found, self.0.first()) {
            (0, _, None) | (1.., Some(_), _) => Ok(found.map(Vec::as_slice)),
            // Otherwise anybody who can write to the target could forge objects.
            (0, _, Some(_)) => Err("is not encrypted, but --backup-key is given. Read this archive without a key, and give an encrypted backup a new target".into()),
            (_, None, None) => Err(format!(
                "{ENCRYPTED} {id:016x}, but no --backup-key is given"
            )),
            (_, None, Some(_)) => {
                let ids = self.0.iter().map(|it| format!("{:016x}", id_of(it)));
                let ids = ids.collect::<Vec<_>>().join(", ");
                Err(format!(
                    "{ENCRYPTED} {id:016x}, but --backup-key has only {ids}"
                ))
            }
        }
    }
}

/// Names a secret without showing it. Never 0.
fn id_of(secret: &[u8]) -> u64 {
    let hash = digest(&SHA256, &[b"RangeKV backup key id", secret].concat());
    u64::from_be_bytes(*hash.as_ref().first_chunk().expect("32 bytes")).max(1)
}

fn cipher(secret: &[u8], salt: &[u8]) -> LessSafeKey {
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret);
    let key = extracted.expand(&[b"RangeKV backup object"], &AES_256_GCM);
    LessSafeKey::new(key.expect("HKDF yields a key of 32 bytes").into())
}

fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

fn associated(prefix: &[u8], number: u64) -> Aad<Vec<u8>> {
    Aad::from([prefix, &number.to_be_bytes()].concat())
}

/// The bytes of `object`. `salt` is random.
pub(super) fn seal(object: &Object, keys: &EncryptionKeys, salt: u128) -> Bytes {
    let (secret, salt) = (keys.0.first(), salt.to_be_bytes());
    let mut out = [MAGIC, &[FORMAT], &keys.id().to_be_bytes(), &salt].concat();
    let body = zstd::bulk::compress(&object.encode_to_vec(), ZSTD_LEVEL);
    let mut body = body.expect("zstd compresses any bytes in memory");
    let tag_bytes = secret.map_or(0, |_| AES_256_GCM.tag_len());
    let size = out.len() + body.len() + 8 + tag_bytes + SHA256_OUTPUT_LEN;
    let padding = size.next_multiple_of(SIZE_UNIT as usize) - size;
    body.extend([SKIPPABLE, (padding as u32).to_le_bytes()].concat());
    body.resize(body.len() + padding, 0);
    if let Some(secret) = secret {
        let associated = associated(&out, object.number);
        let sealed = cipher(secret, &salt).seal_in_place_append_tag(nonce(), associated, &mut body);
        sealed.expect("an object is far below the limit of AES-GCM");
    }
    out.reserve_exact(body.len() + SHA256_OUTPUT_LEN);
    out.append(&mut body);
    out.extend_from_slice(digest(&SHA256, &out).as_ref());
    out.into()
}

/// The checksum with which sealed bytes end.
pub(super) fn checksum(sealed: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&sealed[sealed.len() - SHA256_OUTPUT_LEN..])
}

/// The reverse of [`seal`]. The error is the end of a sentence about the object.
pub(super) fn open(sealed: &[u8], number: u64, keys: &EncryptionKeys) -> Result<Object, String> {
    let damaged = |why: &str| format!("{DAMAGED}: {why}");
    let (content, checksum) = sealed.split_at(sealed.len().saturating_sub(SHA256_OUTPUT_LEN));
    if content.len() < PREFIX_BYTES || !content.starts_with(MAGIC) {
        return Err(damaged("it does not begin as an object of an archive does"));
    }
    if digest(&SHA256, content).as_ref() != checksum {
        return Err(damaged("its checksum is wrong"));
    }
    let (prefix, body) = content.split_at(PREFIX_BYTES);
    let (format, rest) = (prefix[MAGIC.len()], &prefix[MAGIC.len() + 1..]);
    if format != FORMAT {
        return Err(format!("has format {format}, which {NEWER}"));
    }
    let (id, salt) = rest.split_first_chunk().expect("the prefix has both");
    let mut decrypted;
    let body = match keys.find(u64::from_be_bytes(*id))? {
        None => body,
        Some(secret) => {
            decrypted = body.to_vec();
            let associated = associated(prefix, number);
            let opened = cipher(secret, salt).open_in_place(nonce(), associated, &mut decrypted);
            &*opened.map_err(|_| damaged("it was changed, or had another name"))?
        }
    };
    let body = zstd::stream::decode_all(body).map_err(|error| damaged(&error.to_string()))?;
    let object = Object::decode(Bytes::from(body)).map_err(|error| damaged(&error.to_string()))?;
    if object.number != number {
        let why = format!("it is a copy of object {:012}", object.number);
        return Err(damaged(&why));
    }
    Ok(object)
}
