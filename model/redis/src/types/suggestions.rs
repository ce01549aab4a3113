//! Suggestion dictionaries for auto-completion: `FT.SUGADD FT.SUGGET FT.SUGDEL`.
//! [`collection_type`](super::collection_type) has the commands that other collections share, such as `FT.SUGLEN`.
//!
//! A dictionary is a [`Collection`] that is never packed. Each suggestion is a record:
//!
//! ```text
//! text in lower case | FF | text   →   score, a float of 4 bytes big-endian | payload
//! ```
//!
//! Invariant: the lower case is valid UTF-8, which has no `FF`. So the completions of a prefix are one span of records.

use super::data_type::{BAD_CONTENT, TypeResult};
use crate::call::{CommandCall, CommandResult};
use crate::error::{CommandError, printable};
use crate::layout::collection::Collection;
use crate::layout::keys::SUGGESTIONS;
use crate::layout::value::ValueKind;
use crate::number::integer_within;
use crate::rdb::{RdbWriter, module};
use crate::reply::{self, ReplyWriter};
use crate::{continue_if, float};
use bytes::Bytes;
use rangekv_model::eval::{Txn, View};
use rangekv_model::memory::make;
use std::collections::BTreeSet;
use std::ops::ControlFlow;

/// The longest suggestion, as in Redis.
const CHARACTERS_MAX: usize = 255;

const SEPARATOR: u8 = 0xFF;

/// A seek costs more than the step that is counted for its record.
const SEEK_STEPS: u64 = 8;

/// Rank, text and payload.
type Completion = (f32, Vec<u8>, Vec<u8>);

/// `FT.SUGADD key text score [INCR] [PAYLOAD payload]`: the size of the dictionary. As in Redis, a text that is empty or too
/// long is not added.
pub(crate) fn add(call: &mut CommandCall) -> CommandResult {
    let (args, key) = (call.args, call.key(1));
    let (mut options, mut increments, mut payload) = (args[4..].iter(), false, None);
    while let Some(option) = options.next() {
        match &option.to_ascii_lowercase()[..] {
            b"incr" => increments = true,
            b"payload" => payload = Some(&options.next().ok_or(CommandError::Syntax)?[..]),
            _ => return Err(CommandError::UnknownOption("FT.SUGADD", printable(option))),
        }
    }
    let mut dictionary = call.open_or_create(&key, ValueKind::Suggestions)?;
    let mut score = float::parse(&args[3]).ok_or(CommandError::Of("ERR invalid score"))? as f32;
    if let Some(entry) = entry_key(&dictionary, &args[2]) {
        let old = call.txn.get(&entry);
        let (old_score, old_payload) = old.as_deref().map_or_default(parse_record);
        if increments {
            score += old_score;
        }
        put(call, entry, score, payload.unwrap_or(old_payload))?;
        dictionary.meta.size += u64::from(old.is_none());
        call.save(&dictionary);
    }
    Ok(reply::int(dictionary.len() as i64))
}

/// `FT.SUGDEL key text`: 1 if it was there.
pub(crate) fn del(call: &mut CommandCall) -> CommandResult {
    let Some(mut dictionary) = open(call)? else {
        return Ok(reply::int(0));
    };
    let entry = entry_key(&dictionary, &call.args[2]);
    let Some(entry) = entry.filter(|it| call.txn.get(it).is_some()) else {
        return Ok(reply::int(0));
    };
    call.txn.delete(entry);
    dictionary.meta.size -= 1;
    call.save(&dictionary);
    Ok(reply::int(1))
}

/// `FT.SUGGET key prefix [FUZZY] [MAX count] [WITHSCORES] [WITHPAYLOADS]`: a flat array, the best first.
pub(crate) fn get(call: &mut CommandCall) -> CommandResult {
    let (mut is_fuzzy, mut has_scores, mut has_payloads, mut count) = (false, false, false, 5);
    let mut options = call.args[3..].iter();
    while let Some(option) = options.next() {
        match &option.to_ascii_lowercase()[..] {
            b"fuzzy" => is_fuzzy = true,
            b"withscores" => has_scores = true,
            b"withpayloads" => has_payloads = true,
            b"max" => {
                let typed = options.next().ok_or(CommandError::Syntax)?;
                count = integer_within(typed, 1, u32::MAX.into())? as usize;
            }
            _ => return Err(CommandError::UnknownOption("FT.SUGGET", printable(option))),
        }
    }
    let prefix = lower(&call.args[2]).ok_or(CommandError::Of("ERR Invalid query length"))?;
    let Some(dictionary) = open(call)? else {
        return Ok(reply::empty_array());
    };
    let prefixes = if is_fuzzy {
        within_one_edit(call.txn, &dictionary, &prefix)
    } else {
        vec![prefix.clone()]
    };
    let keep_best = |found: &mut Vec<Completion>| {
        found.sort_unstable_by(|a, b| b.0.total_cmp(&a.0).then_with(|| a.1.cmp(&b.1)));
        found.truncate(count);
    };
    let mut found: Vec<Completion> = Vec::new();
    for start in prefixes {
        let start = dictionary.sub_key(SUGGESTIONS, &[start.as_bytes()]);
        call.txn.scan(&start, &after(&start), &mut |key, record| {
            let (lower, text) = parse_key(&dictionary, key);
            let (score, payload) = parse_record(record);
            let rank = rank(prefix.as_bytes(), lower, text, score);
            let payload: &[u8] = if has_payloads { payload } else { &[] };
            if found.len() == found.capacity() {
                make(2 * size_of_val(&found[..]));
            }
            found.push((rank, text.to_vec(), payload.to_vec()));
            if found.len() / 2 > count {
                keep_best(&mut found);
            }
            ControlFlow::Continue(())
        });
    }
    keep_best(&mut found);
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(found.len() * (1 + usize::from(has_scores) + usize::from(has_payloads)));
    for (rank, text, payload) in found {
        reply.bulk(&text);
        if has_scores {
            reply.double(rank.into());
        }
        if !payload.is_empty() {
            reply.bulk(&payload);
        } else if has_payloads {
            reply.nil();
        }
    }
    Ok(reply.finish())
}

/// The score that Redis answers: it falls with a typing error, and with the length of what is left to type.
fn rank(prefix: &[u8], lower: &[u8], text: &[u8], mut score: f32) -> f32 {
    if text == prefix {
        score = i32::MAX as f32;
    } else if !lower.starts_with(prefix) {
        score /= std::f32::consts::E * std::f32::consts::E;
    }
    let characters = String::from_utf8_lossy(text).chars().count();
    (f64::from(score) / (1.0 + characters.abs_diff(prefix.len()) as f64).sqrt()) as f32
}

/// The prefixes within a Levenshtein distance of 1 that may have completions. None of them begins with another one.
/// A skip scan finds the characters that the dictionary has at each position.
fn within_one_edit(txn: &Txn<'_>, dictionary: &Collection, prefix: &str) -> Vec<String> {
    let mut all = BTreeSet::from([prefix.to_owned()]);
    for (at, typed) in prefix.char_indices() {
        let (head, tail) = (&prefix[..at], &prefix[at + typed.len_utf8()..]);
        all.insert(format!("{head}{tail}"));
        let mut start = dictionary.sub_key(SUGGESTIONS, &[head.as_bytes()]);
        let end = [&start[..], &[SEPARATOR]].concat();
        loop {
            // This seek, and those of the two prefixes.
            txn.spend(3 * SEEK_STEPS);
            let mut next = None;
            txn.scan(&start, &end, &mut |key, _| {
                let rest = &dictionary.tail(key)[at..];
                next = String::from_utf8_lossy(rest).chars().next();
                ControlFlow::Break(())
            });
            let Some(next) = next else { break };
            let head = format!("{head}{next}");
            make(4 * (prefix.len() + size_of::<String>()));
            all.extend([format!("{head}{tail}"), format!("{head}{typed}{tail}")]);
            start = after(&dictionary.sub_key(SUGGESTIONS, &[head.as_bytes()]));
        }
    }
    let mut all = Vec::from_iter(all);
    all.dedup_by(|later, earlier| later.starts_with(earlier.as_str()));
    all
}

/// The first key behind all that begin with `start`, which does not end with the separator.
fn after(start: &[u8]) -> Vec<u8> {
    let mut end = start.to_vec();
    end[start.len() - 1] += 1;
    end
}

fn open(call: &mut CommandCall) -> TypeResult<Option<Collection>> {
    call.open_at(1, ValueKind::Suggestions)
}

/// `None` if the text is too long. Each character is converted alone, so that a prefix stays a prefix.
fn lower(text: &[u8]) -> Option<String> {
    let text = (text.len() <= 4 * CHARACTERS_MAX).then(|| String::from_utf8_lossy(text))?;
    let fits = text.chars().count() <= CHARACTERS_MAX;
    fits.then(|| text.chars().flat_map(char::to_lowercase).collect())
}

/// `None` if the text can't be a suggestion.
fn entry_key(dictionary: &Collection, text: &[u8]) -> Option<Vec<u8>> {
    let lower = lower(text).filter(|it| !it.is_empty())?;
    Some(dictionary.sub_key(SUGGESTIONS, &[lower.as_bytes(), &[SEPARATOR], text]))
}

/// The text in lower case, and as it was added.
fn parse_key<'k>(dictionary: &Collection, key: &'k [u8]) -> (&'k [u8], &'k [u8]) {
    let both = dictionary.tail(key);
    let at = memchr::memchr(SEPARATOR, both).expect("a suggestion's key has a separator");
    (&both[..at], &both[at + 1..])
}

/// The score and the payload.
fn parse_record(record: &[u8]) -> (f32, &[u8]) {
    let (score, payload) = record.split_first_chunk().expect("it begins with a score");
    (f32::from_be_bytes(*score), payload)
}

/// Writes a suggestion.
fn put(call: &mut CommandCall, entry: Vec<u8>, score: f32, payload: &[u8]) -> TypeResult {
    if score.is_nan() {
        return Err(CommandError::NotFinite);
    }
    let record = [&score.to_be_bytes()[..], payload].concat();
    call.txn.put(entry, Bytes::from(record));
    Ok(())
}

/// Writes the value as `DUMP` has it.
pub(super) fn dump(view: &dyn View, from: &Collection, out: &mut RdbWriter) {
    let start = from.sub_key(SUGGESTIONS, &[]);
    module::write_dictionary(from.meta.size, out, |out| {
        view.scan(&start, &after(&start), &mut |key, record| {
            let (score, payload) = parse_record(record);
            module::write_suggestion(parse_key(from, key).1, score, payload, out);
            continue_if(out.goes_on())
        });
    });
}

/// Adds the content of a `RESTORE`.
pub(super) fn fill(
    call: &mut CommandCall,
    to: &mut Collection,
    all: &[module::Suggestion],
) -> TypeResult {
    for new in all {
        let entry = entry_key(to, &new.text).filter(|it| call.txn.get(it).is_none());
        put(call, entry.ok_or(BAD_CONTENT)?, new.score, &new.payload)?;
        to.meta.size += 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::harness::Keyspace;
    use crate::layout::check::check_all;
    use crate::layout::keys::DatabaseSet;

    /// An error is given by its beginning.
    fn check(keyspace: &mut Keyspace, script: &str) {
        for (line, expected) in script.lines().filter_map(|it| it.trim().split_once(" → ")) {
            let reply = keyspace.run(line);
            let is_error = expected.starts_with('-') && reply.starts_with(expected);
            assert!(is_error || reply.trim() == expected, "{line}: {reply}");
        }
    }

    #[test]
    fn completions_are_ranked() {
        let script = "
            FT.SUGGET k a → *0
            FT.SUGADD k Hello 2 PAYLOAD p → :1
            FT.SUGADD k hello 4 → :2
            FT.SUGADD k  4 → :2
            FT.SUGGET k HE WITHSCORES WITHPAYLOADS → *6 $5 hello $1 2 $-1 $5 Hello $1 1 $1 p
            FT.SUGADD k Hello 3 INCR → :2
            FT.SUGGET k he MAX 1 WITHPAYLOADS → *2 $5 Hello $1 p
            FT.SUGGET k hello MAX 1 → *1 $5 hello
            FT.SUGADD k Hällo inf → :3
            FT.SUGADD k Hällo -inf INCR → -ERR
            FT.SUGGET k hel FUZZY → *3 $6 Hällo $5 Hello $5 hello
            FT.SUGGET k hÄ → *1 $6 Hällo
            FT.SUGGET k h MAX 0 → -ERR
            FT.SUGADD k a x → -ERR invalid score
            FT.SUGDEL k HELLO → :0
            FT.SUGDEL k hello → :1
            FT.SUGLEN k → :2";
        check(&mut Keyspace::new(), script);
    }

    #[test]
    fn a_dictionary_is_an_ordinary_key() {
        let mut keyspace = Keyspace::new();
        keyspace.run("FT.SUGADD k word 6 PAYLOAD p");
        let dumped = keyspace.run_args(&["DUMP".into(), "k".into()]);
        let payload = dumped.slice(b"$00\r\n".len()..dumped.len() - 2);
        keyspace.run_args(&["RESTORE".into(), "r".into(), "5".into(), payload]);
        let script = "
            COPY r c → :1
            RENAME c n → +OK
            PTTL n → :5
            TYPE n → +trietype0
            FT.SUGGET n w WITHSCORES WITHPAYLOADS → *3 $4 word $1 3 $1 p
            HLEN n → -WRONGTYPE
            SORT n → -WRONGTYPE
            SET n v → +OK
            FT.SUGADD n a 1 → -WRONGTYPE
            FT.SUGDEL r word → :1
            EXISTS r → :0
            DEL k → :1
            FT.SUGADD k other 1 → :1
            FT.SUGGET k w → *0";
        check(&mut keyspace, script);
        let checked = check_all(&keyspace.records, DatabaseSet::NONE);
        assert_eq!(checked, Ok(2));
    }

    fn completes(word: &[char], prefix: &[char], edits: u8) -> bool {
        let edited = |(of_word, of_prefix): (usize, usize)| {
            let rest = word.get(of_word..);
            rest.is_some_and(|it| completes(it, &prefix[of_prefix..], edits - 1))
        };
        prefix.is_empty()
            || word.first() == prefix.first() && completes(&word[1..], &prefix[1..], edits)
            || edits > 0 && [(0, 1), (1, 0), (1, 1)].into_iter().any(edited)
    }

    #[test]
    fn fuzzy_prefixes_find_what_a_scan_finds() {
        let mut words = vec![Vec::<char>::new()];
        for at in 0..40 {
            let longer = ['a', 'ä', '日'].map(|last| [&words[at][..], &[last]].concat());
            words.extend(longer);
        }
        let (mut keyspace, added) = (Keyspace::new(), words[1..].iter().step_by(2));
        for word in added.clone().map(String::from_iter) {
            keyspace.run(&format!("FT.SUGADD k {word} 1"));
        }
        for prefix in &words {
            let typed = String::from_iter(prefix);
            let reply = keyspace.run(&format!("FT.SUGGET k {typed} FUZZY MAX 99"));
            let mut found = Vec::from_iter(reply.trim().split(' ').skip(2).step_by(2));
            let expected = added.clone().filter(|it| completes(it, prefix, 1));
            let mut expected = Vec::from_iter(expected.map(String::from_iter));
            found.sort_unstable();
            expected.sort_unstable();
            assert_eq!(found, expected, "{typed}");
        }
    }

    #[test]
    fn a_lookup_does_not_read_the_whole_dictionary() {
        let mut keyspace = Keyspace::new();
        for number in 0..2_000 {
            keyspace.run(&format!("FT.SUGADD k item{number} 1"));
        }
        keyspace.run("FT.SUGADD k word 1");
        keyspace.steps = 1_000;
        check(&mut keyspace, "FT.SUGGET k vor FUZZY → *1 $4 word");
    }
}
