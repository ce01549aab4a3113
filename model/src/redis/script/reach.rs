//! Whether a script may call a command that no range can answer.
//!
//! Such a script begins again at the router, even if one range has all keys. So the rest of its pipeline must wait for it.
//!
//! Invariant: the answer is no only if the text proves it. A script calls commands through the table `redis`. It gets
//! that by its name, through `_G`, or in code that it loads. Comments and strings are read as code: that can only turn a
//! no into a yes.

use super::asks_nodes;
use crate::redis::spec::{self, Scope};

/// Whether the text of a script or library may call a command that [`asks_nodes`], or that walks the keyspace.
pub fn may_need_router(mut text: &[u8]) -> bool {
    while let Some(start) = text.iter().position(is_letter) {
        let word;
        (word, text) = split_word(&text[start..]);
        match word {
            b"redis" if !stays_in_range(text) => return true,
            b"_G" | b"load" | b"loadstring" => return true,
            _ => {}
        }
    }
    false
}

/// Whether what follows the word `redis` calls no command, or one that a range answers.
fn stays_in_range(behind: &[u8]) -> bool {
    let Some(field) = behind.strip_prefix(b".") else {
        return false;
    };
    match split_word(field) {
        (b"call" | b"pcall", arguments) => first_literal(arguments)
            .and_then(spec::lookup)
            .is_some_and(|spec| spec.scope != Scope::Keyspace && !asks_nodes(spec)),
        (other, _) => !other.is_empty(),
    }
}

/// The first of these arguments, if it is a word in quotes and nothing more.
fn first_literal(arguments: &[u8]) -> Option<&[u8]> {
    let inner = arguments.strip_prefix(b"(")?.trim_ascii_start();
    let (quote, inner) = inner.split_first().filter(|(it, _)| b"'\"".contains(it))?;
    let (word, rest) = split_word(inner);
    let next = rest.strip_prefix(&[*quote])?.trim_ascii_start().first()?;
    b",)".contains(next).then_some(word)
}

fn is_letter(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || *byte == b'_'
}

/// The word with which the text begins, and the rest.
fn split_word(text: &[u8]) -> (&[u8], &[u8]) {
    text.split_at(text.iter().take_while(|byte| is_letter(byte)).count())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_text_that_names_all_its_commands_stays_in_its_range() {
        for text in [
            "return redis.call('get', KEYS[1])",
            "local payload = redis.pcall( \"HKEYS\" , 'info') redis.log(redis.LOG_DEBUG, 'keys')",
            "redis.register_function('f', function() return redis.call('time') end)",
        ] {
            assert!(!may_need_router(text.as_bytes()), "{text}");
        }
        for text in [
            "redis.call('get', 'k') return redis.call('KEYS', '*')",
            "return redis.pcall('publish', 'c', 1)",
            "return redis.call('get' and 'dbsize')",
            "return redis.call('flush' .. 'db')",
            "return redis.call('set'):upper() .. redis.call(ARGV[1])",
            "return redis.call('\\100bsize')",
            "return redis.call'dbsize'",
            "return redis. call('dbsize')",
            "return redis['call']('dbsize')",
            "local r = redis return r.call('dbsize')",
            "return pcall(redis.call, 'dbsize')",
            "return _G['red' .. 'is'].call('dbsize')",
            "return loadstring(ARGV[1])()",
        ] {
            assert!(may_need_router(text.as_bytes()), "{text}");
        }
    }
}
