//! The forms of `XADD` and `XTRIM` that Redis takes only from its master, as commands that any client may send.
//!
//! | a master sends | because | instead |
//! |---|---|---|
//! | `MAXLEN = n LIMIT m`, `MINID = id LIMIT m` | it has replaced `~` by what the trim has done | no `LIMIT`, which a replica ignores |
//! | `IDMP` or `IDMPAUTO` with an id | it has replaced `*` | `XADD`, `XIDMPRECORD`, and then the trim |
//! | `IDMP` or `IDMPAUTO` with `*` | the entry was a duplicate | nothing. Otherwise the entry would be added if its id has expired here |

use super::delete_refs::PendingRefPolicy;
use super::producers::IdempotentId;
use bytes::Bytes;

/// Lets a command of Redis 6.2 have the effect that it had there. Its `XCLAIM` of a deleted entry keeps that entry pending. From 7.0 on, the
/// same words remove it.
pub fn as_of_6_2(args: &mut Vec<Bytes>) {
    if args[0].eq_ignore_ascii_case(b"xclaim") {
        args.push(Bytes::from_static(super::pending::KEEP_DELETED));
    }
}

/// The commands that have the effect of a replicated one. `None` if it can be evaluated as it is.
pub fn for_clients(args: &[Bytes]) -> Option<Vec<Vec<Bytes>>> {
    let [name, key, options @ ..] = args else {
        return None;
    };
    if !name.eq_ignore_ascii_case(b"xadd") && !name.eq_ignore_ascii_case(b"xtrim") {
        return None;
    }
    let (mut trim, mut refs, mut if_exists) = (&[][..], None, None);
    let (mut idempotent, mut has_limit) = (None, false);
    let mut rest = options;
    while let [option, after @ ..] = rest {
        let taken = match (&option.to_ascii_lowercase()[..], after) {
            (b"maxlen" | b"minid", [sign, ..]) => {
                trim = rest.get(..if sign == "=" || sign == "~" { 3 } else { 2 })?;
                trim.len()
            }
            (b"limit", [_, ..]) => {
                has_limit = true;
                2
            }
            (b"idmp", [producer, id, ..]) => {
                let id = Some(id);
                idempotent = Some(IdempotentId { producer, id });
                3
            }
            (b"idmpauto", [producer, ..]) => {
                idempotent = Some(IdempotentId { producer, id: None });
                2
            }
            (b"nomkstream", _) => {
                if_exists = Some(option.clone());
                1
            }
            (word, _) if PendingRefPolicy::parse(word).is_some() => {
                refs = Some(option.clone());
                1
            }
            _ => break,
        };
        rest = &rest[taken..];
    }
    let (if_exists, refs) = (if_exists.as_slice(), refs.as_slice());
    let head = [name.clone(), key.clone()];
    let Some(idempotent) = idempotent else {
        return has_limit.then(|| vec![[&head[..], if_exists, refs, trim, rest].concat()]);
    };
    let (id, fields) = rest.split_first()?;
    if id == "*" {
        return Some(Vec::new());
    }
    let (producer, known_as) = (idempotent.producer.clone(), idempotent.id_for(fields));
    let record = vec![
        "XIDMPRECORD".into(),
        key.clone(),
        producer,
        known_as,
        id.clone(),
    ];
    let mut commands = vec![[&head[..], if_exists, rest].concat(), record];
    // The trim may remove the new entry, which `XIDMPRECORD` needs.
    if !trim.is_empty() {
        commands.push([&["XTRIM".into(), key.clone()][..], refs, trim].concat());
    }
    Some(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_forms_of_masters_change() {
        let words = |line: &'static str| line.split(' ').map(Bytes::from).collect::<Vec<_>>();
        for (line, expected) in [
            ("SET limit 1", None),
            ("XADD s MAXLEN = 5 1-1 limit 1", None),
            (
                "XTRIM s MAXLEN = 0 LIMIT 9",
                Some(&["XTRIM s MAXLEN = 0"][..]),
            ),
            (
                "XADD s NOMKSTREAM MINID = 1-0 LIMIT 9 2-0 f v",
                Some(&["XADD s NOMKSTREAM MINID = 1-0 2-0 f v"]),
            ),
            ("XADD s IDMP p i MAXLEN ~ 0 * f v", Some(&[])),
            (
                "XADD s DELREF IDMP p i MAXLEN 0 2-0 f v",
                Some(&[
                    "XADD s 2-0 f v",
                    "XIDMPRECORD s p i 2-0",
                    "XTRIM s DELREF MAXLEN 0",
                ]),
            ),
        ] {
            let expected =
                expected.map(|lines| lines.iter().copied().map(words).collect::<Vec<_>>());
            assert_eq!(for_clients(&words(line)), expected, "{line}");
        }
    }
}
