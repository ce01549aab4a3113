//! Whether a script uses what `PUBLISH` answers.
//!
//! Subscribers are connected to all nodes, so it takes a round trip to count them. Most scripts drop the count, and need
//! not wait for it. Lua does not tell a function whether its result is used. So the script's text is read.

/// A word, a sign, or the content of a string.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LuaToken<'a> {
    Word(&'a [u8]),
    Sign(u8),
    Text(&'a [u8]),
}

/// Words that an expression follows.
const BEFORE_EXPRESSIONS: [&str; 9] = [
    "and", "elseif", "if", "in", "not", "or", "return", "until", "while",
];

/// Whether each call that may be a `PUBLISH` is a statement of its own. If the text shows no such call, the script
/// publishes in a way that is not understood, and the answer is no.
pub(super) fn are_dropped(code: &[u8]) -> bool {
    let tokens = tokens(code);
    let mut has_call = false;
    for (at, token) in tokens.iter().enumerate() {
        let before = &tokens[..at];
        let callee = match (token, before) {
            (LuaToken::Text(name), _) if is_publish(name) => match before {
                [callee @ .., LuaToken::Sign(b'(')] => callee,
                _ => return false,
            },
            (LuaToken::Text(_), _) => continue,
            // The name of the command is computed.
            (_, [.., LuaToken::Word(b"call" | b"pcall"), LuaToken::Sign(b'(')])
                if at > 2 && tokens[at - 3] == LuaToken::Sign(b'.') =>
            {
                &before[..at - 1]
            }
            _ => continue,
        };
        if !is_statement(callee) {
            return false;
        }
        has_call = true;
    }
    has_call
}

fn is_publish(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"publish") || name.eq_ignore_ascii_case(b"spublish")
}

/// Whether a statement begins with the name at the end of the tokens, such as `redis.call`.
fn is_statement(tokens: &[LuaToken<'_>]) -> bool {
    match tokens {
        [
            ..,
            LuaToken::Sign(b'.'),
            LuaToken::Sign(b'.'),
            LuaToken::Word(_),
        ] => false,
        [table @ .., LuaToken::Sign(b'.'), LuaToken::Word(_)] => is_statement(table),
        [.., LuaToken::Word(word), LuaToken::Word(_)] => {
            !BEFORE_EXPRESSIONS.iter().any(|it| it.as_bytes() == *word)
        }
        [.., LuaToken::Sign(sign), LuaToken::Word(_)] => b")]};".contains(sign),
        [.., LuaToken::Word(_)] => true,
        _ => false,
    }
}

/// The tokens of code that Lua has compiled. A number is one or more words.
fn tokens(mut code: &[u8]) -> Vec<LuaToken<'_>> {
    let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let mut tokens = Vec::new();
    while let Some((first, rest)) = code.split_first() {
        code = if let Some(comment) = code.strip_prefix(b"--") {
            let line = || comment.iter().take_while(|byte| **byte != b'\n').count();
            long_text(comment).map_or_else(|| &comment[line()..], |(_, rest)| rest)
        } else if let Some((text, rest)) = long_text(code).or_else(|| quoted_text(code)) {
            tokens.push(LuaToken::Text(text));
            rest
        } else if is_letter(first) {
            let (word, rest) = code.split_at(code.iter().take_while(|b| is_letter(b)).count());
            tokens.push(LuaToken::Word(word));
            rest
        } else {
            tokens.extend((!first.is_ascii_whitespace()).then_some(LuaToken::Sign(*first)));
            rest
        };
    }
    tokens
}

/// The content of the `[==[ … ]==]` with which the code begins, and the code behind it.
fn long_text(code: &[u8]) -> Option<(&[u8], &[u8])> {
    let inner = code.strip_prefix(b"[")?;
    let level = inner.iter().take_while(|byte| **byte == b'=').count();
    let text = inner[level..].strip_prefix(b"[")?;
    let close = [b"]", &inner[..level], b"]"].concat();
    let end = text.windows(close.len()).position(|part| part == close);
    Some(end.map_or((text, &[]), |end| {
        (&text[..end], &text[end + close.len()..])
    }))
}

/// The same for a string in quotes.
fn quoted_text(code: &[u8]) -> Option<(&[u8], &[u8])> {
    let (quote, text) = code.split_first().filter(|(it, _)| b"'\"".contains(it))?;
    let mut end = 0;
    while text.get(end)? != quote {
        end += if text[end] == b'\\' { 2 } else { 1 };
    }
    Some((&text[..end], &text[end + 1..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_is_dropped_only_if_the_text_shows_it() {
        for code in [
            "redis.call('publish', 'c', 1)",
            "local n = redis.call('incr', 'k') redis.pcall(\"PUBLISH\", 'c', n) return n",
            "if x then redis.call('del', KEYS[1]); redis.call(ARGV[4], KEYS[2], 0); return 1 end",
            "local send = redis.call local x = 1 send('spublish', 'c', 'it\\'s = ')",
            "local s = [=[ n = redis.call('publish') ]] ]=] -- return\n redis.call('publish', 'c', s)",
            "--[[ return\n return ]] redis.call('publish', 'c', 1) return pcall(f)",
        ] {
            assert!(are_dropped(code.as_bytes()), "{code}");
        }
        for code in [
            "return redis.call('publish', 'c', 1)",
            "local n = -- count\n redis.call('publish', 'c', 1)",
            "redis.call('publish', 'a', 1) if redis.call('publish', 'c', 1) > 0 then return 1 end",
            "return {1, redis.call('publish', 'c', 1)}",
            "return 'n' .. redis.call('publish', 'c', 1)",
            "return tostring(redis.call(unpack(ARGV)))",
            "redis.call('publish', 'a', 1) return redis.call(ARGV[1], 'c', 1)",
            "redis.call('publish', 'a', 1) local ok, n = pcall(redis.call, 'publish', 'c', 1)",
            "local send = redis.call return send(ARGV[1], 'c', 1)",
        ] {
            assert!(!are_dropped(code.as_bytes()), "{code}");
        }
    }
}
