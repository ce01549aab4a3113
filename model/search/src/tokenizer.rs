//! Cuts texts into words, finds their stems, and matches them with patterns.

use crate::args::{Result, quoted, upper};
use crate::guard;
use rust_stemmers::{Algorithm, Stemmer};
use std::borrow::Cow;
use std::collections::HashSet;

/// Shorter words are their own stems, as in Redis.
const STEMMED_BYTES_MIN: usize = 4;

/// Stands between the values of a field that has several. No phrase reaches over it.
pub(crate) const GAP: &[u8] = &[0];

const LANGUAGES: [(&str, Algorithm); 18] = [
    ("english", Algorithm::English),
    ("arabic", Algorithm::Arabic),
    ("danish", Algorithm::Danish),
    ("dutch", Algorithm::Dutch),
    ("finnish", Algorithm::Finnish),
    ("french", Algorithm::French),
    ("german", Algorithm::German),
    ("greek", Algorithm::Greek),
    ("hungarian", Algorithm::Hungarian),
    ("italian", Algorithm::Italian),
    ("norwegian", Algorithm::Norwegian),
    ("portuguese", Algorithm::Portuguese),
    ("romanian", Algorithm::Romanian),
    ("russian", Algorithm::Russian),
    ("spanish", Algorithm::Spanish),
    ("swedish", Algorithm::Swedish),
    ("tamil", Algorithm::Tamil),
    ("turkish", Algorithm::Turkish),
];

/// Redis's default.
const STOP_WORDS: &str = "a an and are as at be but by for if in into is it no not of on or such that the their then there these they this to was will with";

/// Clients choose them, so the hash has a random seed. Whoever shows them sorts them.
pub(crate) type StopWords = HashSet<Vec<u8>, foldhash::fast::RandomState>;

pub(crate) fn default_stop_words() -> StopWords {
    STOP_WORDS.split(' ').map(Vec::from).collect()
}

/// The default is English.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Language(usize);

impl Language {
    pub fn parse(name: &[u8]) -> Result<Language> {
        let typed = upper(name);
        let found = LANGUAGES
            .iter()
            .position(|it| upper(it.0.as_bytes()) == typed);
        found.map(Language).ok_or_else(|| {
            let known = LANGUAGES.map(|it| it.0).join(", ");
            format!("ERR Invalid language {}: there are {known}", quoted(name))
        })
    }

    pub fn name(self) -> &'static str {
        LANGUAGES[self.0].0
    }

    /// `word` is in lower case.
    pub fn stem(self, word: &[u8]) -> Cow<'_, [u8]> {
        match std::str::from_utf8(word) {
            Ok(text) if (STEMMED_BYTES_MIN..100).contains(&text.len()) => {
                match Stemmer::create(LANGUAGES[self.0].1).stem(text) {
                    Cow::Borrowed(stem) => stem.as_bytes().into(),
                    Cow::Owned(stem) => stem.into_bytes().into(),
                }
            }
            _ => word.into(),
        }
    }
}

pub(crate) fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

pub(crate) fn lower(text: &[u8]) -> Vec<u8> {
    std::str::from_utf8(text).map_or_else(
        |_| text.to_ascii_lowercase(),
        |text| text.to_lowercase().into_bytes(),
    )
}

/// Removes the backslashes that stand before punctuation or blanks.
pub(crate) fn unescape(text: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text.iter().copied().peekable();
    let is_escapable = |it: &u8| it.is_ascii_punctuation() || it.is_ascii_whitespace();
    while let Some(byte) = rest.next() {
        let escaped = rest.next_if(|next| byte == b'\\' && is_escapable(next));
        plain.push(escaped.unwrap_or(byte));
    }
    plain
}

/// The bytes of the word with which `text` begins. A backslash takes the next byte into the word.
pub(crate) fn word_bytes(text: &[u8]) -> usize {
    let mut at = 0;
    loop {
        at += match text[at..] {
            [b'\\', next, ..] if next != 0 => 2,
            [byte, ..] if is_in_word(byte) => 1,
            _ => return at,
        };
    }
}

/// The words of a text, in lower case. Only words with capitals or backslashes are copied.
pub(crate) fn words(mut text: &[u8]) -> impl Iterator<Item = Cow<'_, [u8]>> {
    std::iter::from_fn(move || {
        loop {
            match word_bytes(text) {
                0 => text = text.get(1..)?,
                bytes => return text.split_off(..bytes).map(normalized),
            }
        }
    })
}

/// In lower case, and without escapes.
pub(crate) fn normalized(word: &[u8]) -> Cow<'_, [u8]> {
    let is_plain = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9');
    let is_lower = |text: &str| text.chars().all(|it| it.to_lowercase().eq([it]));
    match word {
        _ if word.iter().all(is_plain) => word.into(),
        _ if word.contains(&b'\\') => lower(&unescape(word)).into(),
        _ if std::str::from_utf8(word).is_ok_and(is_lower) => word.into(),
        _ => lower(word).into(),
    }
}

/// Byte strings in one allocation. Each follows its length: one byte, or `FF` and four more.
#[derive(Debug, Default)]
pub(crate) struct PackedWords(Box<[u8]>);

impl PackedWords {
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let length = match *rest.split_off_first()? {
                0xFF => u32::from_le_bytes(*rest.split_off(..4)?.first_chunk()?) as usize,
                short => short.into(),
            };
            rest.split_off(..length)
        })
    }

    pub fn bytes(&self) -> usize {
        self.0.len()
    }
}

impl<T: AsRef<[u8]>> FromIterator<T> for PackedWords {
    fn from_iter<I: IntoIterator<Item = T>>(words: I) -> PackedWords {
        let mut all = Vec::new();
        for word in words {
            let word = word.as_ref();
            all.push(word.len().min(0xFF) as u8);
            if word.len() >= 0xFF {
                all.extend((word.len() as u32).to_le_bytes());
            }
            all.extend_from_slice(word);
        }
        PackedWords(all.into())
    }
}

/// A pattern that words or tags are compared with.
#[derive(Debug, Hash)]
pub(crate) enum TermPattern {
    Exact(Vec<u8>),
    Prefix(Vec<u8>),
    Suffix(Vec<u8>),
    Infix(Vec<u8>),
    /// `w'…'`: `?` is one character, `*` is any number of them, and `\` escapes.
    Glob(Vec<u8>),
    /// Within this Levenshtein distance, in characters: 1 to 3.
    Fuzzy(String, usize),
}

impl TermPattern {
    /// A word that may have had a star before it, and one behind it.
    pub fn with_stars(word: Vec<u8>, (before, behind): (bool, bool)) -> TermPattern {
        match (before, behind) {
            (false, false) => TermPattern::Exact(word),
            (false, true) => TermPattern::Prefix(word),
            (true, false) => TermPattern::Suffix(word),
            (true, true) => TermPattern::Infix(word),
        }
    }

    /// Counts the steps that long words take. The caller counts one for the call.
    pub fn matches(&self, word: &[u8]) -> bool {
        guard::spend(word.len() as u64 / 1_024);
        match self {
            Self::Exact(exact) => word == exact,
            Self::Prefix(prefix) => word.starts_with(prefix),
            Self::Suffix(suffix) => word.ends_with(suffix),
            Self::Infix(infix) => {
                infix.len() <= word.len() && memchr::memmem::find(word, infix).is_some()
            }
            Self::Glob(pattern) => word != GAP && matches_glob(pattern, word),
            Self::Fuzzy(near, edits) => word != GAP && is_within(word, near.as_bytes(), *edits),
        }
    }
}

/// The first character in UTF-8, and the rest. Both are empty if `text` is.
pub(crate) fn split_character(text: &[u8]) -> (&[u8], &[u8]) {
    let continues = |byte: &&u8| (0x80..0xC0).contains(*byte);
    text.split_at(match text {
        [] => 0,
        [0xC0..=0xFF, rest @ ..] => 1 + rest.iter().take(3).take_while(continues).count(),
        _ => 1,
    })
}

fn matches_glob(mut pattern: &[u8], mut word: &[u8]) -> bool {
    // What followed the last star in both. After a mismatch, that star takes one more character.
    let mut retry: Option<(&[u8], &[u8])> = None;
    let mut turns = 0_u64;
    loop {
        turns += 1;
        if turns & 0x7F == 0 {
            guard::spend(1);
        }
        let matched = match pattern {
            [] if word.is_empty() => return true,
            [] => None,
            [b'*', rest @ ..] => Some(*retry.insert((rest, word))),
            [b'?', rest @ ..] => (!word.is_empty()).then(|| (rest, split_character(word).1)),
            [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                (word.first() == Some(byte)).then(|| (rest, &word[1..]))
            }
        };
        (pattern, word) = match (matched, retry) {
            (Some(rests), _) => rests,
            (None, Some((rest, from))) if !from.is_empty() => {
                *retry.insert((rest, split_character(from).1))
            }
            _ => return false,
        };
    }
}

/// Whether the Levenshtein distance is at most `edits`. It tries each edit at the first difference, so its time is linear in the length.
fn is_within(mut left: &[u8], mut right: &[u8], edits: usize) -> bool {
    if edits == 0 {
        return left == right;
    }
    guard::spend(left.len() as u64 / 64);
    loop {
        let ((a, left_rest), (b, right_rest)) = (split_character(left), split_character(right));
        if a != b {
            let replaced = (left_rest, right_rest);
            let edited = [replaced, (left_rest, right), (left, right_rest)];
            return edited.iter().any(|it| is_within(it.0, it.1, edits - 1));
        }
        if a.is_empty() {
            return true;
        }
        (left, right) = (left_rest, right_rest);
    }
}
