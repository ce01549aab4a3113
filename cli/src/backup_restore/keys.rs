//! Carries out `rangekv restore --keys`: asks the administrator, and words the result.

use super::args::RestoreArgs;
use super::commands::Report;
use super::progress::ProgressDisplay;
use crate::import_export::terminal::with_scratch;
use crate::terminal::output;
use rangekv_backup::archive::Archive;
use rangekv_backup::restore::RestoreTarget;
use rangekv_backup::restore::keys::{KeyRestore, KeyRestoreState};
use rangekv_backup::{Error, Result, time_text};
use rangekv_transfer::ProgressUnit;
use serde_json::json;
use std::cell::RefCell;
use std::io::{IsTerminal, stdin};

/// So many of the keys that would be overwritten are named.
const NAMED_MAX: u64 = 20;

/// Keys by [`KeyRestoreState`].
#[derive(Clone, Copy, Default, serde::Serialize)]
struct KeyRestoreCounts {
    expired: u64,
    same: u64,
    missing: u64,
    different: u64,
    restored: u64,
    changed: u64,
    failed: u64,
}

impl KeyRestoreCounts {
    fn add(&mut self, name: &[u8], state: &KeyRestoreState, display: &ProgressDisplay) {
        let differs = (self.different < NAMED_MAX).then_some("differs from the backup");
        let (count, note) = match state {
            KeyRestoreState::Expired => (&mut self.expired, None),
            KeyRestoreState::Same => (&mut self.same, None),
            KeyRestoreState::Missing => (&mut self.missing, None),
            KeyRestoreState::Different => (&mut self.different, differs),
            KeyRestoreState::Restored => (&mut self.restored, None),
            KeyRestoreState::Changed => (
                &mut self.changed,
                Some("was written meanwhile, or a field has expired: it stays"),
            ),
            KeyRestoreState::Failed(why) => (&mut self.failed, Some(&why[..])),
        };
        *count += 1;
        if let Some(note) = note {
            let key = name.escape_ascii().to_string();
            let json = json!({ "key": key, "note": note });
            display.say(&format!("'{key}': {note}"), &json);
        }
        if *state == KeyRestoreState::Restored {
            display.set(self.restored, self.missing + self.different);
        }
    }
}

/// Restores the keys that `args` name, from the first of `databases` into the second.
pub fn restore(
    args: &RestoreArgs,
    site: RestoreTarget<'_>,
    (archive, at_ms): (&Archive, Option<u64>),
    databases: (u8, u8),
) -> Result<Report> {
    let (counts, is_json) = (RefCell::new(KeyRestoreCounts::default()), args.common.json);
    let display = ProgressDisplay::counting("restoring", ProgressUnit::Keys, is_json);
    let done = with_scratch(args.scratch.as_deref(), |scratch| {
        let keys = KeyRestore {
            site,
            scratch: scratch.engine,
            patterns: &args.keys,
            databases,
            report: &|name, state| counts.borrow_mut().add(name, &state, &display),
        };
        let work = async {
            let reading = ProgressDisplay::new("reading", is_json);
            let point_ms = keys.compare(archive, at_ms, &reading).await?;
            drop(reading);
            let found = *counts.borrow();
            let overwrites = decide(args, found).await?;
            keys.write(point_ms, overwrites).await?;
            Ok((point_ms, overwrites))
        };
        // The scratch directory is removed after Ctrl-C, too.
        let work = async {
            tokio::select! {
                done = work => done,
                Ok(()) = tokio::signal::ctrl_c() => Err(Error::Refused("interrupted".into())),
            }
        };
        let runtime = tokio::runtime::Handle::current();
        Ok(tokio::task::block_in_place(|| runtime.block_on(work)))
    });
    let (point_ms, overwrites) = done.map_err(|error| Error::Refused(error.to_string()))??;
    let (it, time) = (counts.take(), time_text(point_ms));
    let kept = it.changed + if overwrites { 0 } else { it.different };
    let text = format!(
        "restored {} keys of {time} into database {}; {kept} keep their newer state, {} were the same, and {} have expired",
        it.restored, databases.1, it.same, it.expired
    );
    if it.failed > 0 {
        let why = format!("{} keys have failed, see above; {text}", it.failed);
        return Err(Error::Refused(why));
    }
    let mut json = json!(it);
    (json["point"], json["point_ms"]) = (time.into(), point_ms.into());
    Ok((text, json))
}

/// Whether keys are overwritten.
async fn decide(args: &RestoreArgs, found: KeyRestoreCounts) -> Result<bool> {
    let refuse = |why: &str| Err(Error::Refused(format!("{why}. Nothing was changed")));
    let (missing, different) = (found.missing, found.different);
    if missing + different + found.same + found.expired == 0 {
        return refuse("no key of this restore point matches: check --at and --database");
    }
    if args.overwrite || args.only_missing || different == 0 {
        return Ok(args.overwrite);
    }
    let found =
        format!("{missing} keys are missing, and {different} have another value or expiry now");
    if !stdin().is_terminal() {
        return refuse(&format!("{found}: give --overwrite or --only-missing"));
    }
    output::prompt(format_args!(
        "{found}. Overwrite these {different}? [y]es, restore only the [m]issing keys, or [N]o: "
    ));
    let typed = tokio::task::spawn_blocking(|| stdin().lines().next()?.ok()).await;
    let typed = typed.ok().flatten().unwrap_or_default().to_lowercase();
    match typed.trim() {
        "y" | "yes" => Ok(true),
        "m" | "missing" => Ok(false),
        _ => refuse("cancelled"),
    }
}
