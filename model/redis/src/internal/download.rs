//! Large strings on their way to a client: read in pages that together show the string at one moment.
//!
//! ```text
//! \0GET key whole_max      as GET; for a string of more bytes than whole_max, its length and a stamp
//! \0PAGE key number        chunks from that number on, and the number to continue with
//! \0SEAL key stamp         whether the key was not written since the stamp
//! \0MEND key whole_max known      as \0GET; for a large string, its length and the chunks that are not as known
//! ```
//!
//! Pages are read at different moments, as fast as any other reads. When the router has all pages, it asks for the
//! seal. Usually the key was not written since the stamp: the pages are the string as it was at the stamp. If it was
//! written, or another leader answers, the router sends [digests](digest) of its chunks, and one evaluation answers all
//! chunks that differ. The pages are then the string as of this evaluation. So even a string that is written all the
//! time can be read.
//!
//! A page that finds no string says so. The seal would not: a key that has expired by one reading of the clock is alive by
//! an earlier one, and need not have been written in between.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::layout::strings::{CHUNK_BYTES, StoredString, trimmed};
use crate::layout::value::ValueKind;
use crate::number::parse_int;
use crate::{continue_if, reply};
use bytes::{Buf, Bytes};
use std::ops::ControlFlow;

/// A page ends after so many bytes of chunks.
const PAGE_BYTES: usize = 1 << 20;
/// The most bytes of chunks that are mended at once. If more bytes differ, it is a different string.
const MENDED_BYTES_MAX: usize = 64 << 20;
/// The cost of a digest, in [steps](rangekv_model::eval::Txn::spend).
const DIGEST_STEPS: u64 = 4;
/// Bytes of a chunk's number and digest.
const KNOWN_BYTES: usize = 4 + 16;

/// First byte of a [`DownloadReply`].
pub(crate) const TAG: u8 = 0;

const LONG: u8 = 1;
const CHUNKS: u8 = 2;
const SEALED: u8 = 3;
const CHANGED: u8 = 4;

/// Chunks with their numbers, in order.
pub type Chunks = Vec<(u32, Bytes)>;

/// An answer for the router.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DownloadReply {
    /// The string is to be fetched in chunks.
    Large {
        /// Length of the string in bytes.
        length: u64,
        /// The stamp to send with `\0SEAL`.
        stamp: Bytes,
    },
    /// Some chunks of the string.
    Chunks {
        /// In a page: the number of the chunk where the next page begins, or 0 after the last page.
        /// In the answer to `\0MEND`: the string's length.
        next: u64,
        /// Without the zeros at their ends. Missing chunks are zeros.
        chunks: Chunks,
    },
    /// The key was not written since the stamp.
    Sealed,
    /// The key was written since the stamp, or nobody knows, or more bytes differ than can be mended.
    Changed,
}

/// Reads an answer; `None` if the reply is for the client.
pub fn parse(reply: &Bytes) -> Option<DownloadReply> {
    let [TAG, kind, rest @ ..] = &reply[..] else {
        return None;
    };
    let number = rest.first_chunk().copied().map(u64::from_be_bytes);
    Some(match (*kind, number) {
        (LONG, Some(length)) => DownloadReply::Large {
            length,
            stamp: reply.slice_ref(&rest[8..]),
        },
        (CHUNKS, Some(next)) => {
            let (mut chunks, mut rest) = (Chunks::new(), &rest[8..]);
            while let Some((header, after)) = rest.split_first_chunk::<8>() {
                let header = u64::from_be_bytes(*header);
                let (chunk, after) =
                    after.split_at_checked((header & u64::from(u32::MAX)) as usize)?;
                chunks.push(((header >> 32) as u32, reply.slice_ref(chunk)));
                rest = after;
            }
            DownloadReply::Chunks { next, chunks }
        }
        (SEALED, _) => DownloadReply::Sealed,
        _ => DownloadReply::Changed,
    })
}

/// Identifies the bytes of a chunk: 128 bits, safe against accidents, not against malice.
///
/// Each step is a bijection of the state, so chunks that differ only in 16 aligned bytes never have the same digest.
pub fn digest(chunk: &[u8]) -> [u8; 16] {
    const FACTORS: [u128; 2] = [
        0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835,
        0xc2b2_ae3d_27d4_eb4f_1656_67b1_9e37_79f9,
    ];
    let chunk = &chunk[..trimmed(chunk)];
    let mix = |state: u128, word: u128| {
        let state = (state ^ word).wrapping_mul(FACTORS[0]);
        (state ^ state >> 64).wrapping_mul(FACTORS[1])
    };
    let (words, rest) = chunk.as_chunks::<16>();
    let state = words.iter().fold(chunk.len() as u128, |state, word| {
        mix(state, u128::from_le_bytes(*word))
    });
    let mut last = [0; 16];
    last[..rest.len()].copy_from_slice(rest);
    let state = mix(state, u128::from_le_bytes(last));
    (state ^ state >> 64).to_be_bytes()
}

/// `whole_max` as an argument of four bytes, the same length for every `GET`.
pub fn whole_max(bytes: usize) -> [u8; 4] {
    u32::try_from(bytes).unwrap_or(u32::MAX).to_be_bytes()
}

/// The numbers and digests of the chunks that the router has, for `\0MEND`. The chunks must be in order.
pub fn known<'a>(chunks: impl ExactSizeIterator<Item = (&'a u32, &'a Bytes)>) -> Bytes {
    let mut known = Vec::with_capacity(chunks.len() * KNOWN_BYTES);
    for (number, chunk) in chunks {
        known.extend_from_slice(&number.to_be_bytes());
        known.extend_from_slice(&digest(chunk));
    }
    known.into()
}

pub(super) fn seal(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let is_sealed = call.txn.is_unchanged(&key, &call.args[2]);
    Ok(vec![TAG, if is_sealed { SEALED } else { CHANGED }].into())
}

fn number(arg: &[u8]) -> CommandResult<u64> {
    let number = parse_int(arg).and_then(|number| u64::try_from(number).ok());
    number.ok_or(CommandError::NotInteger)
}

fn answer(kind: u8, number: u64, share: usize) -> Vec<u8> {
    let mut answer = Vec::with_capacity(10 + share);
    answer.extend_from_slice(&[TAG, kind]);
    answer.extend_from_slice(&number.to_be_bytes());
    answer
}

fn push_chunk(answer: &mut Vec<u8>, number: u32, chunk: &[u8]) {
    answer.extend_from_slice(&number.to_be_bytes());
    answer.extend_from_slice(&(chunk.len() as u32).to_be_bytes());
    answer.extend_from_slice(chunk);
}

/// The string at `key`, or the reply if it is not large.
fn large_string<'k>(
    call: &mut CommandCall,
    key: &'k Bytes,
) -> Result<Result<StoredString<'k>, Bytes>, CommandError> {
    let Some(value) = call.read(key) else {
        return Ok(Err(reply::nil(call.protocol)));
    };
    let whole_max = call.args[2][..].try_into().map(u32::from_be_bytes);
    let whole_max = whole_max.map_err(|_| CommandError::Syntax)?.into();
    if value.kind == ValueKind::String && value.payload().len() as u64 <= whole_max {
        return Ok(Err(reply::bulk(value.payload())));
    }
    let text = StoredString::new(key, value).ok_or(CommandError::WrongType)?;
    Ok(if text.len() <= whole_max {
        Err(text.reply(call))
    } else {
        Ok(text)
    })
}

pub(super) fn get(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    // It stands for a client's `GET`.
    if call.is_subscribed(crate::events::EventClasses::MISS) {
        call.reported_if_missing = vec![key.clone()];
    }
    let length = match large_string(call, &key)? {
        Ok(text) => text.len(),
        Err(reply) => return Ok(reply),
    };
    // Only the leader's worker can watch. Elsewhere the answer is not used.
    let stamp = call.txn.watch(key).unwrap_or_default();
    let mut answer = answer(LONG, length, stamp.len());
    answer.extend_from_slice(&stamp);
    Ok(answer.into())
}

pub(super) fn page(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let from = number(&call.args[2])?;
    let Ok(Some(text)) = call.read_string(&key) else {
        return Ok(Bytes::from_static(&[TAG, CHANGED]));
    };
    let mut page = answer(CHUNKS, 0, PAGE_BYTES + PAGE_BYTES / 64);
    let mut next = 0;
    // Each page reads a string in one record as a whole, so there is only one page.
    let bytes_max = match text.whole() {
        Some(_) => usize::MAX,
        None => PAGE_BYTES,
    };
    let from = from.saturating_mul(CHUNK_BYTES as u64);
    text.visit(&*call.txn, from, text.len(), &mut |at, chunk| {
        let number = at / CHUNK_BYTES as u64;
        if page.len() > bytes_max {
            next = number;
            return ControlFlow::Break(());
        }
        push_chunk(&mut page, number as u32, &chunk[..trimmed(chunk)]);
        ControlFlow::Continue(())
    });
    page[2..10].copy_from_slice(&next.to_be_bytes());
    Ok(page.into())
}

pub(super) fn mend(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let text = match large_string(call, &key)? {
        Ok(text) => text,
        Err(reply) => return Ok(reply),
    };
    let (known, _) = call.args[3].as_chunks::<KNOWN_BYTES>();
    let known = known.iter().map(|known| {
        let (mut number, digest) = known.split_at(4);
        (number.get_u32(), digest)
    });
    let mut known = known.peekable();
    let mut mended = answer(CHUNKS, text.len(), 0);
    text.visit(&*call.txn, 0, text.len(), &mut |at, chunk| {
        call.txn.spend(DIGEST_STEPS);
        let number = (at / CHUNK_BYTES as u64) as u32;
        while let Some((gone, _)) = known.next_if(|(known, _)| *known < number) {
            push_chunk(&mut mended, gone, &[]);
        }
        let known = known.next_if(|(known, _)| *known == number);
        if known.is_none_or(|(_, known)| *known != digest(chunk)) {
            push_chunk(&mut mended, number, &chunk[..trimmed(chunk)]);
        }
        continue_if(mended.len() <= MENDED_BYTES_MAX)
    });
    if mended.len() > MENDED_BYTES_MAX {
        return Ok(Bytes::from_static(&[TAG, CHANGED]));
    }
    known.for_each(|(gone, _)| push_chunk(&mut mended, gone, &[]));
    Ok(mended.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Keyspace;
    use crate::internal::InternalCommand;
    use std::collections::BTreeMap;

    fn run(keyspace: &mut Keyspace, args: &[&[u8]]) -> Bytes {
        let args: Vec<Bytes> = args.iter().map(|arg| Bytes::copy_from_slice(arg)).collect();
        keyspace.run_args(&args)
    }

    fn fetch(keyspace: &mut Keyspace) -> BTreeMap<u32, Bytes> {
        let (mut all, mut from) = (BTreeMap::new(), 0);
        loop {
            let page = run(
                keyspace,
                &[
                    InternalCommand::Page.name(),
                    b"k",
                    from.to_string().as_bytes(),
                ],
            );
            assert!(page.len() < PAGE_BYTES + 2 * CHUNK_BYTES);
            let Some(DownloadReply::Chunks { next, chunks }) = parse(&page) else {
                panic!("{page:?}");
            };
            all.extend(chunks);
            if next == 0 {
                return all;
            }
            assert!(next > from);
            from = next;
        }
    }

    /// The reply of `GET`, assembled from chunks that were read before.
    fn mended(keyspace: &mut Keyspace, mut chunks: BTreeMap<u32, Bytes>) -> (Bytes, usize) {
        let reply = run(
            keyspace,
            &[
                InternalCommand::Mend.name(),
                b"k",
                &whole_max(100),
                &known(chunks.iter()),
            ],
        );
        let Some(DownloadReply::Chunks {
            next,
            chunks: other,
        }) = parse(&reply)
        else {
            return (reply, 0);
        };
        let count = other.len();
        chunks.extend(other);
        let mut value = vec![0; next as usize];
        for (number, chunk) in chunks {
            let at = number as usize * CHUNK_BYTES;
            // Bytes beyond the end no longer exist.
            if !chunk.is_empty() {
                value[at..at + chunk.len()].copy_from_slice(&chunk);
            }
        }
        (reply::bulk(&value), count)
    }

    #[test]
    fn short_values_are_answered_at_once() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SET k value");
        keyspace.run("SADD s member");
        assert_eq!(
            &run(
                &mut keyspace,
                &[InternalCommand::Get.name(), b"k", &whole_max(5)]
            )[..],
            b"$5\r\nvalue\r\n"
        );
        assert_eq!((keyspace.reads, keyspace.writes), (1, 0));
        assert_eq!(
            &run(
                &mut keyspace,
                &[InternalCommand::Get.name(), b"none", &whole_max(5)]
            )[..],
            b"$-1\r\n"
        );
        assert!(
            run(
                &mut keyspace,
                &[InternalCommand::Get.name(), b"s", &whole_max(5)]
            )
            .starts_with(b"-WRONGTYPE ")
        );
        let large = parse(&run(
            &mut keyspace,
            &[InternalCommand::Get.name(), b"k", &whole_max(4)],
        ));
        assert!(
            matches!(large, Some(DownloadReply::Large { length: 5, .. })),
            "{large:?}"
        );
        assert_eq!(parse(&Bytes::from("$1\r\n\0\r\n")), None);
    }

    #[test]
    fn pages_and_what_is_mended_are_the_string_as_it_is() {
        let changes = [
            ("PING", 0),
            ("SETBIT k 80000 1", 1),
            ("SETRANGE k 2000000 x", 1),
            ("SETRANGE k 20000000 xyz", 1),
            ("SET k short", 0),
            ("DEL k", 0),
            ("RENAME other k", 130),
        ];
        for (change, count) in changes {
            let mut keyspace = Keyspace::new();
            let value: Vec<u8> = (0..3 << 20)
                .map(|at| (at * 7 + at / 999) as u8 | 1)
                .collect();
            run(&mut keyspace, &[b"SET", b"k", &value]);
            run(&mut keyspace, &[b"SET", b"other", &value[9..1 << 20]]);
            let chunks = fetch(&mut keyspace);
            assert_eq!(chunks.len(), value.len() / CHUNK_BYTES);
            keyspace.run(change);
            let (reply, mended) = mended(&mut keyspace, chunks);
            assert!(reply == run(&mut keyspace, &[b"GET", b"k"]), "{change}");
            assert!(
                mended >= count && (count > 1 || mended == count),
                "{change}: {mended}"
            );
        }
    }

    /// Empty pages would be sealed as a string of zeros if the key were alive again by the clock.
    #[test]
    fn a_page_says_that_it_has_found_no_string() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SADD s member");
        for key in [&b"none"[..], b"s"] {
            let page = run(&mut keyspace, &[InternalCommand::Page.name(), key, b"0"]);
            assert_eq!(parse(&page), Some(DownloadReply::Changed));
        }
    }

    #[test]
    fn one_record_is_one_page() {
        for length in [1, 9, 11, CHUNK_BYTES, 3 << 20] {
            let mut keyspace = Keyspace::new();
            keyspace.set_whole("k", &vec![b'x'; length]);
            let page = parse(&run(
                &mut keyspace,
                &[InternalCommand::Page.name(), b"k", b"0"],
            ));
            let Some(DownloadReply::Chunks { next: 0, chunks }) = page else {
                panic!("{page:?}");
            };
            let bytes: usize = chunks.iter().map(|(_, chunk)| chunk.len()).sum();
            assert_eq!(bytes, length);
        }
    }

    #[test]
    fn zeros_take_no_space() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SETBIT k 4294967295 1");
        assert_eq!(fetch(&mut keyspace).len(), 1);
        keyspace.run("SETBIT k 4294967295 0");
        let nothing = BTreeMap::new();
        let known = known(nothing.iter());
        assert_eq!(
            run(
                &mut keyspace,
                &[InternalCommand::Mend.name(), b"k", &whole_max(100), &known]
            )
            .len(),
            10
        );
    }

    #[test]
    fn digests_tell_chunks_apart() {
        let mut seen = std::collections::BTreeSet::new();
        let mut chunk = vec![0; CHUNK_BYTES];
        assert_eq!(digest(&chunk), digest(b""));
        for bit in 0..CHUNK_BYTES * 8 {
            chunk[bit / 8] ^= 1 << (bit % 8);
            assert!(seen.insert(digest(&chunk)), "{bit}");
            // Every other time, two bits differ.
            if bit % 2 == 1 {
                chunk[bit / 8] ^= 1 << (bit % 8);
            }
        }
    }
}
