//! The text of a script or library with its first line, and the arguments of the command that runs it.

use super::coroutines::on_own_stack;
use super::interpreter::{self, RegisteredFunction, ScriptCode};
use super::quoted_words;
use crate::acl::script_rights;
use crate::error::CommandError;
use crate::number::parse_int;
use crate::reply;
use bytes::Bytes;
use rangekv_model::quarantine;
use sha1::{Digest, Sha1};

/// A script's text.
#[derive(Clone, Debug)]
pub struct ScriptSource {
    pub(super) text: Bytes,
    pub(super) sha1: [u8; 20],
    /// Bytes of the first line if that is a shebang.
    pub(super) shebang: usize,
    /// The script has said that it writes nothing.
    pub(super) is_read_only: bool,
    /// It has the flag `allow-oom`.
    pub(super) allows_oom: bool,
    /// The name of the library if it is one.
    pub(super) library: Option<String>,
}

/// The words of a line that begins with `#!`; `None` if it has unbalanced quotes or a zero byte.
fn shebang_words(line: Bytes) -> Option<Vec<String>> {
    let mut words = Vec::new();
    quoted_words::split(&line, &mut words)
        .ok()
        .filter(|()| !line.contains(&0))?;
    let text = |word: &Bytes| String::from_utf8_lossy(word).into_owned();
    Some(words.iter().map(text).collect())
}

impl ScriptSource {
    /// Reads the first line. The error is the reply to the client.
    pub fn new(text: Bytes) -> Result<ScriptSource, Bytes> {
        let mut source = ScriptSource {
            sha1: Sha1::digest(&text).into(),
            text,
            shebang: 0,
            is_read_only: false,
            allows_oom: false,
            library: None,
        };
        if !source.text.starts_with(b"#!") {
            return Ok(source);
        }
        let refuse = |why: String| Err(reply::error(&why));
        let Some(end) = source.text.iter().position(|byte| *byte == b'\n') else {
            return refuse("ERR Invalid script shebang".into());
        };
        source.shebang = end;
        let Some(words) = shebang_words(source.text.slice(..end)) else {
            return refuse("ERR Invalid engine in script shebang".into());
        };
        let mut words = words.into_iter();
        let engine = words.next().unwrap_or_default();
        if engine != "#!lua" {
            return refuse(format!("ERR Unexpected engine in script shebang: {engine}"));
        }
        for option in words {
            let Some(flags) = option.strip_prefix("flags=") else {
                return refuse(format!("ERR Unknown lua shebang option: {option}"));
            };
            for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
                match flag {
                    "no-writes" => source.is_read_only = true,
                    "allow-oom" => source.allows_oom = true,
                    "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                    _ => return refuse(format!("ERR Unexpected flag in script shebang: {flag}")),
                }
            }
        }
        Ok(source)
    }

    /// Reads the first line of a library of functions. The error is the reply to the client.
    pub fn of_library(text: Bytes) -> Result<ScriptSource, Bytes> {
        let refuse = |why: String| Err(reply::error(&format!("ERR {why}")));
        if !text.starts_with(b"#!") {
            return refuse("Missing library metadata".into());
        }
        let shebang = text.iter().position(|byte| *byte == b'\n');
        let words = shebang.and_then(|end| shebang_words(text.slice(..end)));
        let Some((shebang, words)) = shebang.zip(words) else {
            return refuse("Invalid library metadata".into());
        };
        let (engine, options) = (&words[0]["#!".len()..], &words[1..]);
        let mut library = None;
        for option in options {
            let (name, value) = option.split_at_checked(5).unwrap_or_default();
            if !name.eq_ignore_ascii_case("name=") {
                return refuse(format!("Invalid metadata value given: {option}"));
            }
            if library.replace(value.to_owned()).is_some() {
                let why = "Invalid metadata value, name argument was given multiple times";
                return refuse(why.into());
            }
        }
        let Some(name) = &library else {
            return refuse("Library name was not given".into());
        };
        let fits = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_';
        if name.is_empty() || !name.bytes().all(fits) {
            return refuse(
                "Library names can only contain letters, numbers, or underscores(_) and must be at \
                 least one character long"
                    .into(),
            );
        }
        if !engine.eq_ignore_ascii_case("lua") {
            return refuse(format!("Engine '{engine}' not found"));
        }
        Ok(ScriptSource {
            sha1: Sha1::digest(&text).into(),
            text,
            shebang,
            is_read_only: false,
            allows_oom: false,
            library,
        })
    }

    /// Whether the first line has the flag `no-writes`.
    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// The name of the library; empty if it is none.
    pub fn library_name(&self) -> &str {
        self.library.as_deref().unwrap_or_default()
    }

    /// Loads a library; returns its functions. The error is the reply to the client.
    pub(crate) fn load(&self, steps: u64) -> Result<Vec<RegisteredFunction>, Bytes> {
        on_own_stack(|| interpreter::load(self, steps))
    }

    /// Checks that the script can be compiled. The error is the reply to the client.
    pub fn check(&self) -> Result<(), Bytes> {
        let compiled = quarantine::evaluating(&self.text, || interpreter::compile(self));
        compiled.unwrap_or_else(|| Err(crate::quarantined()))
    }

    /// The SHA-1 hash, by which clients name the script.
    pub fn name(&self) -> String {
        interpreter::hexadecimal(&self.sha1)
    }

    /// The whole text.
    pub fn text(&self) -> &Bytes {
        &self.text
    }

    /// What is compiled. A shebang leaves an empty line.
    pub(super) fn code(&self) -> &[u8] {
        &self.text[self.shebang..]
    }
}

/// The name of a function, with the text of its library, in the place of the name in an `FCALL`.
pub fn called(function: &[u8], library: &[u8]) -> Bytes {
    [function, &[0], library].concat().into()
}

/// The text, keys and other arguments of an `EVAL` or `FCALL`.
pub(super) struct ScriptInvocation<'a> {
    pub(super) source: ScriptSource,
    /// What an `FCALL` calls.
    function: Option<String>,
    /// The command ends with `_RO`.
    pub(super) is_read_only: bool,
    pub(super) keys: &'a [Bytes],
    pub(super) args: &'a [Bytes],
}

impl ScriptInvocation<'_> {
    pub(super) fn code(&self) -> ScriptCode<'_> {
        ScriptCode {
            source: &self.source,
            function: self.function.as_deref(),
            is_read_only: self.is_read_only,
        }
    }
}

/// Whether the command is `FCALL` or `FCALL_RO`.
pub fn calls_function(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"fcall") || name.eq_ignore_ascii_case(b"fcall_ro")
}

/// Reads the arguments of an `EVAL` or `FCALL`. The error is the reply to the client.
pub(super) fn asked(args: &[Bytes]) -> Result<ScriptInvocation<'_>, Bytes> {
    let args = script_rights::typed(args);
    let calls_function = calls_function(&args[0]);
    // A script's text may be long, so only a function's name is searched.
    let zero = || args[1].iter().position(|byte| *byte == 0);
    let function = match calls_function.then(zero).flatten() {
        Some(end) => Some((
            String::from_utf8_lossy(&args[1][..end]).into_owned(),
            args[1].slice(end + 1..),
        )),
        None if calls_function => return Err(reply::error("ERR Function not found")),
        None => None,
    };
    let count = parse_int(&args[2]).ok_or_else(|| {
        if calls_function {
            reply::error("ERR Bad number of keys provided")
        } else {
            CommandError::NotInteger.to_reply()
        }
    })?;
    let rest = &args[3..];
    let refuse = |why| Err(reply::error(why));
    let Ok(count) = usize::try_from(count) else {
        return refuse("ERR Number of keys can't be negative");
    };
    let Some((keys, args_of)) = rest.split_at_checked(count) else {
        return refuse("ERR Number of keys can't be greater than number of args");
    };
    let (source, function) = match function {
        Some((name, library)) => (ScriptSource::of_library(library)?, Some(name)),
        None => (ScriptSource::new(args[1].clone())?, None),
    };
    Ok(ScriptInvocation {
        source,
        function,
        is_read_only: args[0]
            .last_chunk::<3>()
            .is_some_and(|end| end.eq_ignore_ascii_case(b"_ro")),
        keys,
        args: args_of,
    })
}
