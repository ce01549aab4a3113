//! The modules of Redis whose commands are built in. Libraries look for them in `MODULE LIST`, `HELLO` and `INFO modules`.

use crate::reply::ReplyWriter;

/// A module, as Redis 8 describes it.
pub struct BuiltinModule {
    /// Its name in Redis.
    pub name: &'static str,
    /// How the names of its commands begin, in lower case.
    pub(crate) prefix: &'static str,
}

/// All modules.
pub const MODULES: [BuiltinModule; 2] = [
    BuiltinModule {
        name: "search",
        prefix: "ft.",
    },
    BuiltinModule {
        name: "ReJSON",
        prefix: "json.",
    },
];

/// The version of each module: 8.0.0, the first with the number of Redis itself. It followed Search 2.10 and JSON 2.8.
pub const VERSION: i64 = 80_000;

/// The module with this name, in any mixture of cases.
pub(crate) fn named(name: &[u8]) -> Option<&'static BuiltinModule> {
    MODULES
        .iter()
        .find(|module| name.eq_ignore_ascii_case(module.name.as_bytes()))
}

/// Writes the array that `MODULE LIST` answers. As in Redis, a module that is built in has an empty path.
pub fn list(reply: &mut ReplyWriter) {
    reply.array(MODULES.len());
    for module in &MODULES {
        reply.map(4);
        reply.bulk(b"name").bulk(module.name.as_bytes());
        reply.bulk(b"ver").int(VERSION);
        reply.bulk(b"path").bulk(b"");
        reply.bulk(b"args").array(0);
    }
}
