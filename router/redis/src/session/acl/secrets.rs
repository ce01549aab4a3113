//! Passwords among the arguments of commands, which neither `MONITOR` nor the slow log shows. As in Redis 7.4, except that
//! those of a command that is refused for its syntax are hidden as well.

use bytes::Bytes;

/// What is shown in the place of a secret.
const REDACTED: Bytes = Bytes::from_static(b"(redacted)");

/// Parameters of `CONFIG SET` whose values nobody may see.
const PARAMETERS: [&str; 5] = [
    "masterauth",
    "masteruser",
    "requirepass",
    "tls-client-key-file-pass",
    "tls-key-file-pass",
];

/// The arguments with their secrets replaced.
pub(crate) fn without(args: &[Bytes]) -> Vec<Bytes> {
    let mut shown = args.to_vec();
    for at in places(args) {
        if let Some(arg) = shown.get_mut(at) {
            *arg = REDACTED;
        }
    }
    shown
}

/// Where secrets lie. Some of the places may be behind the last argument.
fn places(args: &[Bytes]) -> Vec<usize> {
    let is = |at: usize, word: &str| {
        let arg = args.get(at);
        arg.is_some_and(|arg| arg.eq_ignore_ascii_case(word.as_bytes()))
    };
    let name = args.first().map(|name| name.to_ascii_lowercase());
    match name.as_deref().unwrap_or_default() {
        b"auth" => (1..args.len()).collect(),
        b"acl" if is(1, "setuser") => (2..args.len()).collect(),
        // A `DRYRUN` of `DRYRUN` of … would take a frame of the stack for each.
        b"acl" if is(1, "dryrun") && is(3, "acl") => (5..args.len()).collect(),
        b"acl" if is(1, "dryrun") => {
            let inner = places(args.get(3..).unwrap_or_default());
            inner.into_iter().map(|at| at + 3).collect()
        }
        b"hello" => {
            let options = (1..args.len()).filter(|at| is(*at, "auth"));
            options.flat_map(|at| [at + 1, at + 2]).collect()
        }
        b"config" if is(1, "set") => {
            let is_secret = |at: &usize| PARAMETERS.iter().any(|name| is(*at, name));
            let names = (2..args.len()).filter(is_secret);
            names.map(|at| at + 1).collect()
        }
        b"migrate" => {
            // What follows KEYS are keys, whatever their names. A user or a password may be that word, too.
            let (mut at, mut places) = (6, Vec::new());
            while at < args.len() && !is(at, "keys") {
                let count = usize::from(is(at, "auth")) + 2 * usize::from(is(at, "auth2"));
                places.extend(at + 1..=at + count);
                at += 1 + count;
            }
            places
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What Redis 7.0.15 shows.
    #[test]
    fn secrets_are_hidden_and_nothing_else() {
        for (line, expected) in [
            ("get auth", "get auth"),
            ("AUTH p", "AUTH *"),
            ("auth u p", "auth * *"),
            ("hello 3 AUTH u p setname n", "hello 3 AUTH * * setname n"),
            ("hello 3", "hello 3"),
            ("acl SETUSER u >p on", "acl SETUSER * * *"),
            ("acl getuser u", "acl getuser u"),
            (
                "config set MasterAuth p maxmemory 0 requirepass q",
                "config set MasterAuth * maxmemory 0 requirepass *",
            ),
            ("config get requirepass", "config get requirepass"),
            (
                "migrate h 1 k 0 10 COPY AUTH p KEYS auth2 a b",
                "migrate h 1 k 0 10 COPY AUTH * KEYS auth2 a b",
            ),
            (
                "migrate h 1 k 0 10 AUTH2 u p KEYS a",
                "migrate h 1 k 0 10 AUTH2 * * KEYS a",
            ),
            ("migrate h 1 auth 0 10", "migrate h 1 auth 0 10"),
            // Redis shows these, since it finds the password only if the rest is right.
            ("hello 3 auth p", "hello 3 auth *"),
            ("auth a b c", "auth * * *"),
            (
                "hello 2 setname auth auth u p",
                "hello 2 setname auth * * *",
            ),
            (
                "migrate h 1 k 0 1 auth2 keys p",
                "migrate h 1 k 0 1 auth2 * *",
            ),
            (
                "migrate h 1 k 0 1 auth p auth q",
                "migrate h 1 k 0 1 auth * auth *",
            ),
            ("config set x requirepass p", "config set x requirepass *"),
            ("acl dryrun u auth p", "acl dryrun u auth *"),
            (
                "acl dryrun u acl setuser v >p",
                "acl dryrun u acl setuser * *",
            ),
        ] {
            let args: Vec<Bytes> = line.split(' ').map(Bytes::from).collect();
            let shown = without(&args).join(&b' ');
            let shown = String::from_utf8_lossy(&shown).replace("(redacted)", "*");
            assert_eq!(shown, expected);
        }
    }
}
