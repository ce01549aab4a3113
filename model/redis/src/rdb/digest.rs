//! Digests of values that come in chunks. Equal values have equal digests, whichever server has written them.
//!
//! A digest leaves out what Redis does not replicate exactly. These are the statistics of streams: their counters, the times of
//! consumers, consumers without pending entries, and when and how often a pending entry was delivered. The order of the
//! members of a JSON object is left out, too: Redis may change it when it removes one.

use super::RdbValue;
use super::file::RdbValueChunk;
use sha1::{Digest as _, Sha1};

/// A digest of a value's content that does not depend on the server that wrote the value.
#[derive(Default)]
pub struct ValueDigest {
    /// Of the elements that have an order.
    ordered: Sha1,
    /// The sum of the hashes of the others.
    unordered: u128,
    has_elements: bool,
}

fn number(hash: Sha1) -> u128 {
    u128::from_le_bytes(*hash.finalize().first_chunk().expect("it has 20 bytes"))
}

fn add_parts<'a>(hash: &mut Sha1, parts: impl IntoIterator<Item = &'a [u8]>) {
    for part in parts {
        hash.update((part.len() as u32).to_le_bytes());
        hash.update(part);
    }
}

impl ValueDigest {
    /// The digest of a library's text.
    pub fn of_text(text: &[u8]) -> u128 {
        number(Sha1::new_with_prefix(text))
    }

    /// Adds the next chunk of the value. Fields that have expired at `now_ms` don't count.
    pub fn add(&mut self, chunk: &RdbValueChunk, now_ms: u64) {
        match &chunk.content {
            RdbValue::String(bytes) => {
                self.has_elements = true;
                self.ordered.update(bytes);
            }
            RdbValue::List(elements) => self.add_ordered(elements.iter().map(|it| &it[..])),
            RdbValue::Set(members) => members.iter().for_each(|it| self.add_unordered(&[it])),
            RdbValue::Hash(fields) => {
                for field in fields.iter().filter(|field| field.is_live(now_ms)) {
                    let expiry = field.expiry_ms.unwrap_or(0).to_le_bytes();
                    self.add_unordered(&[&field.name, &field.value, &expiry]);
                }
            }
            RdbValue::SortedSet(members) => {
                for (member, score) in members {
                    // A small sorted set of Redis turns -0 into 0.
                    self.add_unordered(&[member, &(score + 0.0).to_le_bytes()]);
                }
            }
            RdbValue::Suggestions(all) => {
                for it in all {
                    self.add_unordered(&[&it.text, &it.score.to_le_bytes(), &it.payload]);
                }
            }
            RdbValue::Stream(saved) => saved.add_to(self),
            RdbValue::Json(text) => {
                let sorted = crate::types::json::parse(text).map(|mut document| {
                    document.sort_all_objects();
                    document.to_string()
                });
                self.add_ordered([sorted.as_ref().map_or(&text[..], String::as_bytes)]);
            }
        }
    }

    pub(crate) fn add_ordered<'a>(&mut self, parts: impl IntoIterator<Item = &'a [u8]>) {
        self.has_elements = true;
        add_parts(&mut self.ordered, parts);
    }

    pub(crate) fn add_unordered(&mut self, parts: &[&[u8]]) {
        let mut hash = Sha1::new();
        add_parts(&mut hash, parts.iter().copied());
        self.unordered = self.unordered.wrapping_add(number(hash));
        self.has_elements = true;
    }

    /// The digest; `None` if all fields of a hash have expired.
    pub fn finish(self) -> Option<u128> {
        self.has_elements
            .then(|| number(self.ordered).wrapping_add(self.unordered))
    }
}
