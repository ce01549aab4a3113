//! Answers as tables for people.

use super::{health_tables, load_tables};
use comfy_table::{CellAlignment, ContentArrangement, Table, presets};
use rangekv_backup::time_text;
use rangekv_model_redis::layout::keys;
use rangekv_node::admin::upgrade::UpgradeProgress;
use rangekv_node::admin::wire::{
    AccessKey, CanStopReply, ClusterOverview, ClusterStatus, CtlCommand, DebtInfo, DrainReply,
    JobInfo, JobProgress, LeaderTransferSummary, MemberChangeReply, MoveProgress, OperatorInfo,
    PlacementReason, PromotionProgress, RaftState, RangeDetail, RangeInfo, ReplicaInfo,
    ReplicaState, SchedulerInfo, SecretKey, Setting, SplitSummary, StoreDetail, StoreInfo,
    UpgradeBlocker,
};
use rangekv_proto::hex::unhex;
use serde_json::from_str as parse;
use std::collections::BTreeMap;

pub use rangekv_node::units::{bytes, duration};

/// What people call the stores; who is not in it is shown by number.
pub type StoreNameMap = BTreeMap<u64, String>;

/// The answer to `command` as text.
pub fn render(
    command: &CtlCommand,
    json: &str,
    names: &StoreNameMap,
) -> serde_json::Result<String> {
    Ok(match command {
        CtlCommand::Status => status(&parse(json)?, names),
        CtlCommand::Overview => {
            let all: ClusterOverview = parse(json)?;
            let ranges = ranges(&all.ranges, names);
            format!("{}\n\n{ranges}", status(&all.status, names))
        }
        CtlCommand::HealthHistory => health_tables::history(&parse::<Vec<_>>(json)?),
        CtlCommand::Timeline => load_tables::timeline(&parse(json)?),
        CtlCommand::HotKeys { largest } => load_tables::hot_keys(&parse(json)?, *largest),
        CtlCommand::Clients => load_tables::clients(&parse(json)?),
        CtlCommand::NodeReport { .. }
        | CtlCommand::NodeClients
        | CtlCommand::NodeTenants
        | CtlCommand::NodeCursor { .. }
        | CtlCommand::NodeKeys { .. }
        | CtlCommand::NodeHistory
        | CtlCommand::NodeHealthHistory { .. }
        | CtlCommand::NodeJob { .. }
        | CtlCommand::NodeChecksum { .. }
        | CtlCommand::NodeColumns { .. } => json.to_owned(),
        CtlCommand::StoreList => stores(&parse::<Vec<StoreInfo>>(json)?),
        CtlCommand::StoreShow { .. } => store(&parse(json)?, names),
        CtlCommand::StoreDrain { .. } | CtlCommand::StoreReplace { .. } => drain(&parse(json)?),
        CtlCommand::StoreCanStop { .. } | CtlCommand::StoreCheckStop { .. } => {
            stopping(&parse(json)?)
        }
        CtlCommand::StoreRemove { .. } => {
            let store: StoreInfo = parse(json)?;
            let failed_checks = store.failed_checks.iter().map(|why| format!("; {why}"));
            format!("store {} ({}) is removed", store.id, store.name)
                + &String::from_iter(failed_checks)
        }
        CtlCommand::KeyList => access_keys(parse(json)?),
        CtlCommand::KeySet { .. } => access_keys(vec![parse(json)?]),
        CtlCommand::KeyCreate { .. } => {
            let SecretKey { key, secret } = parse(json)?;
            format!(
                "[{}]\naws_access_key_id = {}\naws_secret_access_key = {secret}",
                key.name, key.id
            )
        }
        CtlCommand::KeyDelete { .. } => {
            format!("access key {} is deleted", parse::<AccessKey>(json)?.name)
        }
        CtlCommand::RangeList => ranges(&parse::<Vec<RangeInfo>>(json)?, names),
        CtlCommand::RangeShow { .. } => detail(&parse(json)?, names),
        CtlCommand::RangeSplit { .. } => {
            let SplitSummary { left, right } = parse(json)?;
            ranges([&left, &right], names)
        }
        CtlCommand::RangeTransferLeader { .. } => {
            let done: LeaderTransferSummary = parse(json)?;
            let leader = name(names, done.leader);
            format!("{leader} leads range {} in term {}", done.range, done.term)
        }
        CtlCommand::RangeMerge { .. } => ranges([&parse::<RangeInfo>(json)?], names),
        CtlCommand::RangeMove { .. }
        | CtlCommand::PlacementAdd { .. }
        | CtlCommand::PlacementRemove { .. } => change(&parse(json)?, names),
        CtlCommand::RangeCheck { .. } => super::check::render(&parse(json)?, names),
        CtlCommand::RangeWhy { .. } => why(&parse::<Vec<PlacementReason>>(json)?),
        CtlCommand::OperatorList | CtlCommand::OperatorHistory => {
            operators(&parse::<Vec<OperatorInfo>>(json)?)
        }
        CtlCommand::OperatorCancel { .. } | CtlCommand::RangeChange { .. } => {
            operators(&[parse(json)?])
        }
        CtlCommand::OperatorShow { .. } => {
            let found: Option<OperatorInfo> = parse(json)?;
            operators(found.as_slice())
        }
        CtlCommand::JobList => jobs(parse(json)?, names),
        CtlCommand::JobCancel { .. } => jobs(vec![parse(json)?], names),
        CtlCommand::SchedulerList => schedulers(&parse::<Vec<SchedulerInfo>>(json)?),
        CtlCommand::DatabaseList => load_tables::tenants(&parse(json)?),
        CtlCommand::DatabaseSet { database, .. } => format!("database {database} is configured"),
        CtlCommand::UserSet { user, .. } => format!("the limits of {user} are set, for each node"),
        CtlCommand::UserResetDefault => "the user default may do everything. It needs the password in the nodes' files; if they have none, ANYBODY can use it".into(),
        CtlCommand::Promote => match parse::<PromotionProgress>(json)? {
            PromotionProgress { loss: Some(it), .. } => format!("the cluster is open, but {it}"),
            PromotionProgress { done: true, .. } => "the cluster is open".into(),
            PromotionProgress { waits_for, .. } => {
                format!("the cluster is not open yet: {waits_for}")
            }
        },
        CtlCommand::UpgradeStatus | CtlCommand::UpgradeFinalize => upgrade(&parse(json)?),
        CtlCommand::ConfigGet { .. } => parse::<Setting>(json)?.value,
        CtlCommand::ConfigList => settings(&parse::<Vec<Setting>>(json)?),
        CtlCommand::ConfigSet { .. } => {
            let setting: Setting = parse(json)?;
            format!("{} = {}", setting.name, setting.value)
        }
    })
}

pub(super) fn name(names: &StoreNameMap, store: u64) -> String {
    let name = names.get(&store).cloned();
    name.unwrap_or_else(|| format!("store {store}"))
}

fn status(status: &ClusterStatus, names: &StoreNameMap) -> String {
    let placement = match status.placement_leader {
        Some(store) => format!("led by {}", name(names, store)),
        None => "does not answer".into(),
    };
    let named = |held: &UpgradeBlocker| format!("{} ({})", name(names, held.store), held.why);
    let held_back = Vec::from_iter(status.version_held_back.iter().map(named));
    let held_back = match &held_back[..] {
        [] => String::new(),
        stores => format!(", held back by {}", stores.join(", ")),
    };
    let unfinished = status.upgrade.iter().filter(|it| !it.done);
    let notes = String::from_iter(unfinished.map(|it| upgrade_state(it) + "\n"))
        + &backups(status, names)
        + &across_ranges(status.cross_range_per_10_000)
        + &zones(status)
        + &moves(status.moves)
        + &catching_up(&status.stores);
    format!(
        "{}\ncluster           {}\ncluster version   {}{held_back}\nplacement driver  {placement}\nranges            {}, catalog version {}\n{notes}\n{}",
        health(status),
        status.cluster,
        status.cluster_version,
        status.ranges,
        status.catalog_version,
        stores(&status.stores)
            + "\n\n"
            + &health_tables::resources(status.present_stores())
            + &debts(&status.stores)
    )
}

/// A table of the debts that are beyond their bounds or delay writes, after an empty line; nothing if there are none.
fn debts(stores: &[StoreInfo]) -> String {
    let mut rows = Vec::new();
    for store in stores {
        let is_shown = |it: &&DebtInfo| it.size > it.bound || it.delay_ns > 0;
        for debt in store.debts.iter().filter(is_shown) {
            let amount = |count| match &debt.unit[..] {
                "bytes" => bytes(count),
                "ms" => duration(count),
                unit => format!("{count} {unit}"),
            };
            rows.push([
                debt.kind.clone(),
                debt.tenant.clone(),
                store.name.clone(),
                amount(debt.size),
                amount(debt.bound),
                format!("{:.2} ms", debt.delay_ns as f64 / 1e6),
            ]);
        }
    }
    if rows.is_empty() {
        return String::new();
    }
    let header = ["DEBT", "TENANT", "STORE", "SIZE", "BOUND", "DELAY"];
    format!("\n\n{}", table(header, &[3, 4, 5], rows.into_iter()))
}

fn upgrade(it: &UpgradeProgress) -> String {
    let (version, newest, state) = (it.cluster_version, it.newest_version, upgrade_state(it));
    format!("cluster version   {version}\nnewest version    {newest}\n{state}")
}

fn upgrade_state(upgrade: &UpgradeProgress) -> String {
    let mut text = format!("upgrade           {}", upgrade.waits_for);
    if !upgrade.waiting_features.is_empty() {
        text += "\nwaiting features  ";
        text += &upgrade.waiting_features.join("\n                  ");
    }
    text
}

/// The health in a word, four lines for each check that fails, and the last incident.
fn health(status: &ClusterStatus) -> String {
    let Some(health) = status.health else {
        return "health            not known: this node's release has no checks\n".into();
    };
    let mut text = format!("health            {}\n", health.name());
    // Only a store that is up, and of a release with runbooks, has resources.
    let mut serving = status.stores.iter().filter(|it| it.resources.is_some());
    let server = serving.find(|it| !it.http_address.is_empty());
    for check in &status.checks {
        let severity = check.severity.name().to_uppercase();
        text += &format!("  {severity:<16}{}: {}\n", check.name, check.facts);
        text += &format!("    clients feel  {}\n", check.clients);
        text += &format!("    to mend it    {}\n", check.remedy);
        let runbook = match server {
            Some(store) => format!("{}/runbooks/{}", store.http_address, check.name),
            None => format!("docs/runbooks/{}/{}.md", check.severity.name(), check.name),
        };
        text += &format!("    runbook       {runbook}\n");
    }
    text + &String::from_iter(status.last_incident.iter().map(health_tables::incident))
}

/// A line with the stores of each zone; nothing if there are no zones.
fn zones(status: &ClusterStatus) -> String {
    let mut zones = BTreeMap::<_, Vec<_>>::new();
    let present = status.present_stores();
    for store in present.filter(|it| !it.zone.is_empty()) {
        zones.entry(&store.zone).or_default().push(&store.name[..]);
    }
    if zones.is_empty() {
        return String::new();
    }
    let members = zones
        .iter()
        .map(|(zone, names)| format!("{zone}: {}", names.join(", ")));
    format!("zones             {}\n", Vec::from_iter(members).join("; "))
}

/// A line about transactions across ranges; nothing if there are none.
fn across_ranges(per_10_000: u64) -> String {
    if per_10_000 == 0 {
        return String::new();
    }
    let percent = per_10_000 as f64 / 100.0;
    format!("across ranges     {percent} % of the requests\n")
}

/// A time without restore points, by the points before and after it.
pub(crate) fn gap_text((from_ms, to_ms): (u64, u64)) -> String {
    let (from, to) = (time_text(from_ms), time_text(to_ms));
    format!(
        "gap of {}: no restore point between {from} and {to}",
        duration(to_ms - from_ms)
    )
}

fn backups(status: &ClusterStatus, names: &StoreNameMap) -> String {
    let mut text = String::new();
    if let Some(backup) = &status.backup {
        let by = backup
            .store
            .map(|store| format!(", continuous by {}", name(names, store)));
        let (target, age) = (&backup.target, duration(backup.age_ms));
        text += &format!("backup to {target}{}: ", by.unwrap_or_default());
        text += &match backup.oldest_ms.zip(backup.newest_ms) {
            Some((oldest, newest)) => format!(
                "the newest restore point is {age} old ({}), the oldest is {}\n",
                time_text(newest),
                time_text(oldest)
            ),
            None => format!("no restore point after {age}\n"),
        };
        for gap in &backup.gaps_ms {
            text += &format!("{}\n", gap_text(*gap));
        }
        text += &match backup.verified_ms {
            Some(_) => format!(
                "the newest point was last verified {} ago: all its objects were read, and {} % of its keys compared with the cluster\n",
                duration(backup.verification_age_ms),
                backup.verified_percent
            ),
            None => "no restore point is verified yet\n".into(),
        };
    }
    for restore in &status.restores {
        let (into, source, heard) = (&restore.into, &restore.what, duration(restore.heard_ms_ago));
        if let Some(import) = &restore.import {
            let phase = &import.phase;
            let keys = import.keys;
            let lag = duration(import.lag_ms);
            let lag_bytes = bytes(import.lag_bytes);
            text += &format!(
                "{into} is closed for an import from {source}: {phase}, {keys} keys or items, {lag} and {lag_bytes} behind; its process was \
                 heard {heard} ago\n"
            );
            continue;
        }
        let how = if restore.is_standby {
            "as a standby, at"
        } else {
            "for a restore to"
        };
        let point = time_text(restore.point_ms);
        text += &format!(
            "{into} is closed {how} {point} ({source}); its process was heard {heard} ago\n"
        );
    }
    text
}

fn at_this_pace(left_ms: Option<u64>) -> String {
    left_ms.map_or_default(|ms| format!(", {} at this pace", duration(ms)))
}

/// A line for each store that misses log entries.
fn catching_up(stores: &[StoreInfo]) -> String {
    let line = |store: &StoreInfo| {
        let (name, left) = (&store.name, store.catching_up?);
        let (entries, time) = (left.left_entries, at_this_pace(left.left_ms));
        Some(format!(
            "catching up       {name} misses at least {entries} log entries{time}\n"
        ))
    };
    stores.iter().filter_map(line).collect()
}

/// A line about the replicas that are being copied; nothing if there are none.
fn moves(moves: Option<MoveProgress>) -> String {
    let Some(moves) = moves else {
        return String::new();
    };
    let (copied, left) = (bytes(moves.copied_bytes), bytes(moves.left_bytes));
    let time = at_this_pace(moves.left_ms);
    format!("moves             {copied} copied, about {left} left{time}\n")
}

/// A line for each finding about a store.
fn failed_checks_of(stores: &[StoreInfo]) -> String {
    let lines = stores.iter().flat_map(|store| {
        let line = |why| format!("failure           {}: {why}\n", store.name);
        store.failed_checks.iter().map(line)
    });
    lines.collect()
}

fn stores(stores: &[StoreInfo]) -> String {
    let header = [
        "STORE", "NAME", "ROLE", "STATE", "GRPC", "REDIS", "LEADERS", "REPLICAS", "USED", "FREE",
        "SEEN",
    ];
    let rows = stores.iter().map(|store| {
        // Only heartbeats bring these.
        let heard = |text| store.heartbeat_age_ms.map_or("-".into(), |_| text);
        let age = duration(store.heartbeat_age_ms.unwrap_or(0));
        [
            store.id.to_string(),
            store.name.clone(),
            store.role.clone(),
            match &store.state[..] {
                "up" if store.replicas_behind > 0 => "catching up".into(),
                state => state.into(),
            },
            store.grpc_address.clone(),
            store.redis_address.clone(),
            store.leaders.to_string(),
            store.replicas.to_string(),
            heard(bytes(store.disk_used_bytes)),
            heard(bytes(store.disk_free_bytes)),
            heard(format!("{age} ago")),
        ]
    });
    table(header, &[0, 6, 7, 8, 9, 10], rows)
}

fn store(detail: &StoreDetail, names: &StoreNameMap) -> String {
    let store = std::slice::from_ref(&detail.store);
    let mut text =
        moves(detail.moves) + &catching_up(store) + &failed_checks_of(store) + &stores(store);
    text += &format!("\n\n{}", health_tables::resources(store.iter()));
    if let Some(progress) = &detail.drain {
        text += &format!("\n\n{}", drain(progress));
    }
    format!("{text}\n\n{}", ranges(&detail.ranges, names))
}

fn stopping(stopping: &CanStopReply) -> String {
    let CanStopReply { store, name, .. } = stopping;
    if stopping.done {
        format!("store {store} ({name}) may be stopped")
    } else {
        let why = &stopping.waits_for;
        format!("store {store} ({name}) must not be stopped now: {why}")
    }
}

fn drain(drain: &DrainReply) -> String {
    let DrainReply { store, name, .. } = drain;
    match (drain.draining, drain.done) {
        (false, _) => format!("store {store} ({name}) is used again"),
        (true, true) => format!("store {store} ({name}) is empty; it can be removed"),
        (true, false) => format!("store {store} ({name}) drains: {}", drain.waits_for),
    }
}

fn change(change: &MemberChangeReply, names: &StoreNameMap) -> String {
    let after = if change.done {
        "done".into()
    } else {
        format!("goes on: {}", change.waits_for)
    };
    format!("{}\n\n{after}", ranges([&change.range], names))
}

fn why(reasons: &[PlacementReason]) -> String {
    if reasons.is_empty() {
        return "nothing is to be done, and nothing is in the way".into();
    }
    let header = ["SCHEDULER", "ABOUT", "SAYS"];
    let row = |reason: &PlacementReason| {
        let about = if reason.about_range {
            "this range"
        } else {
            "all ranges"
        };
        [reason.scheduler.clone(), about.into(), reason.text.clone()]
    };
    table(header, &[], reasons.iter().map(row))
}

fn operators(operators: &[OperatorInfo]) -> String {
    let header = [
        "OPERATOR", "RANGE", "BY", "STATE", "BEGAN", "GOAL", "STEPS", "NOTE",
    ];
    let row = |o: &OperatorInfo| {
        let note = if o.detail.is_empty() {
            o.reason.clone()
        } else {
            format!("{}; {}", o.reason, o.detail)
        };
        [
            o.id.to_string(),
            o.range.to_string(),
            o.scheduler.clone(),
            o.state.clone(),
            format!("{} ago", duration(o.age_ms)),
            o.goal.clone(),
            o.steps.len().to_string(),
            note,
        ]
    };
    table(header, &[0, 1, 6], operators.iter().map(row))
}

fn jobs(jobs: Vec<JobInfo>, names: &StoreNameMap) -> String {
    let header = ["JOB", "STATE", "STORE", "PROGRESS", "DESCRIPTION", "ERROR"];
    let progress = |JobProgress { done, total, unit }| {
        let amount = |count| match &unit[..] {
            "bytes" => bytes(count),
            unit => format!("{count} {unit}"),
        };
        amount(done) + &total.map_or_default(|it| format!(" of {}", amount(it)))
    };
    let row = |job: JobInfo| {
        [
            job.id,
            job.state,
            job.store.map_or_default(|it| name(names, it)),
            job.progress.map_or_default(progress),
            job.description,
            job.error.unwrap_or_default(),
        ]
    };
    table(header, &[], jobs.into_iter().map(row))
}

fn schedulers(schedulers: &[SchedulerInfo]) -> String {
    let header = ["SCHEDULER", "STATE", "SAYS"];
    let row = |s: &SchedulerInfo| {
        let state = if s.enabled { "on" } else { "off" };
        [s.name.clone(), state.into(), s.reasons.join("; ")]
    };
    table(header, &[], schedulers.iter().map(row))
}

fn ranges<'a>(ranges: impl IntoIterator<Item = &'a RangeInfo>, names: &StoreNameMap) -> String {
    let header = [
        "RANGE", "START", "END", "EPOCH", "LEADER", "TERM", "REPLICAS", "SIZE", "KEYS",
    ];
    let rows = ranges.into_iter().map(|range| {
        [
            range.id.to_string(),
            bound(&range.start, "beginning"),
            bound(&range.end, "end"),
            format!("{}.{}", range.conf_version, range.version),
            range
                .leader
                .map_or("none known".into(), |store| name(names, store)),
            range.term.to_string(),
            replicas(range, names),
            bytes(range.size_bytes),
            range.keys.to_string(),
        ]
    });
    table(header, &[0, 5, 7, 8], rows)
}

/// Anything but a healthy voter says so.
fn replicas(range: &RangeInfo, names: &StoreNameMap) -> String {
    let replica = |replica: &ReplicaInfo| {
        let role = match replica.role.as_str() {
            "voter" => String::new(),
            role => format!(" {role}"),
        };
        format!(
            "{}{role}{}",
            name(names, replica.store),
            if replica.lagging { " lagging" } else { "" }
        )
    };
    Vec::from_iter(range.replicas.iter().map(replica)).join(", ")
}

fn detail(detail: &RangeDetail, names: &StoreNameMap) -> String {
    let header = [
        "REPLICA",
        "STORE",
        "ROLE",
        "TERM",
        "COMMITTED",
        "APPLIED",
        "LAST",
        "TRUNCATED",
        "SIZE",
        "NOTE",
    ];
    let rows = detail.replicas.iter().map(|replica| {
        let (id, store) = (replica.id.to_string(), name(names, replica.store));
        match &replica.state {
            ReplicaState::Raft(raft) => [
                id,
                store,
                raft.role.clone(),
                raft.term.to_string(),
                raft.committed.to_string(),
                raft.applied.to_string(),
                raft.last_index.to_string(),
                raft.truncated.to_string(),
                bytes(raft.size_bytes),
                note(raft),
            ],
            ReplicaState::Error(error) => {
                let mut row = header.map(|_| String::new());
                (row[0], row[1], row[2], row[9]) = (id, store, "no answer".into(), error.clone());
                row
            }
        }
    });
    let replicas = table(header, &[0, 3, 4, 5, 6, 7, 8], rows);
    format!("{}\n\n{replicas}", ranges([&detail.range], names))
}

fn note(raft: &RaftState) -> String {
    let mut notes = Vec::new();
    if raft.lease_remaining_ms > 0 {
        notes.push(format!("lease {}", duration(raft.lease_remaining_ms)));
    }
    if raft.pending_conf_change {
        notes.push("membership change under way".into());
    }
    if raft.locked > 0 {
        let oldest = duration(raft.oldest_lock_ms);
        notes.push(format!("{} locked, for up to {oldest}", raft.locked));
    }
    notes.join(", ")
}

fn access_keys(keys: Vec<AccessKey>) -> String {
    let row = |key: AccessKey| [key.name, key.id, key.allow.join(" ")];
    table(["NAME", "ID", "ALLOWED"], &[], keys.into_iter().map(row))
}

fn settings(settings: &[Setting]) -> String {
    let header = ["NAME", "VALUE", "DEFAULT", "MEANING"];
    let row = |s: &Setting| [&s.name, &s.value, &s.default, &s.help].map(String::clone);
    table(header, &[], settings.iter().map(row))
}

pub fn table<const N: usize>(
    header: [&str; N],
    right_aligned: &[usize],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header);
    table.add_rows(rows);
    for &column in right_aligned {
        if let Some(column) = table.column_mut(column) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    Vec::from_iter(table.lines().map(|line| line.trim_end().to_owned())).join("\n")
}

/// A bound of a range in the terms of who uses it: slots and Redis keys.
fn bound(hex: &str, when_empty: &str) -> String {
    let Some(key) = unhex(hex) else {
        return hex.to_owned();
    };
    match &key[..] {
        [] => when_empty.to_owned(),
        [keys::TAG, high, low] => format!("slot {}", u16::from_be_bytes([*high, *low])),
        key => match (keys::decode(key), keys::slot_and_database(key)) {
            (Some((slot, db, user_key)), _) => {
                format!("db {db} slot {slot} \"{}\"", user_key.escape_ascii())
            }
            (_, Some((_, db))) if db.span().start == key => format!("db {db}"),
            (_, Some((slot, db))) if db.header(slot) == key => format!("db {db} slot {slot}"),
            _ => format!("0x{hex}"),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_node::admin::wire::{ReplicaDetail, ReplicaInfo};

    fn range() -> RangeInfo {
        RangeInfo {
            id: 7,
            start: String::new(),
            end: rangekv_proto::hex::hex(&keys::slot_start(5461)),
            conf_version: 2,
            version: 3,
            leader: Some(1),
            term: 9,
            replicas: vec![
                ReplicaInfo {
                    id: 1,
                    store: 1,
                    role: "voter".into(),
                    lagging: false,
                },
                ReplicaInfo {
                    id: 2,
                    store: 2,
                    role: "learner".into(),
                    lagging: true,
                },
            ],
            size_bytes: 3 << 20,
            keys: 40,
            reads: 0,
            writes: 0,
            multi_key: 0,
            cross_range: 0,
            not_split: None,
        }
    }

    fn render_json<T: serde::Serialize>(command: &CtlCommand, reply: &T) -> String {
        let names = StoreNameMap::from([(1, "n1".to_owned())]);
        render(command, &serde_json::to_string(reply).unwrap(), &names).unwrap()
    }

    #[test]
    fn ranges_are_shown_in_slots() {
        assert_eq!(
            render_json(&CtlCommand::RangeList, &vec![range()]),
            concat!(
                " RANGE  START      END        EPOCH  LEADER  TERM  REPLICAS                        SIZE  KEYS\n",
                "     7  beginning  slot 5461  2.3    n1         9  n1, store 2 learner lagging  3.0 MiB    40",
            )
        );
    }

    #[test]
    fn a_replica_that_is_away_says_why() {
        let detail = RangeDetail {
            range: range(),
            replicas: vec![ReplicaDetail {
                id: 2,
                store: 2,
                state: ReplicaState::Error("connection refused".into()),
            }],
        };
        let text = render_json(&CtlCommand::RangeShow { range: 7 }, &detail);
        assert!(text.contains("no answer"), "{text}");
        assert!(text.ends_with("connection refused"), "{text}");
    }

    #[test]
    fn moves_have_a_time_once_their_pace_is_known() {
        let line = |left_ms| {
            moves(Some(MoveProgress {
                copied_bytes: 0,
                left_bytes: 3 << 30,
                left_ms,
            }))
        };
        assert!(line(None).ends_with(&format!("about {} left\n", bytes(3 << 30))));
        assert!(
            line(Some(90_000)).ends_with(&format!("left, {} at this pace\n", duration(90_000)))
        );
    }

    #[test]
    fn status_shows_the_checks_and_what_is_under_way() {
        use rangekv_node::admin::wire::CatchUpProgress;
        use rangekv_node::health::{FailingCheck, Severity};
        let status = ClusterStatus {
            health: Some(Severity::Urgent),
            checks: vec![FailingCheck {
                name: "store-down".into(),
                severity: Severity::Urgent,
                store: Some(3),
                ranges: Vec::new(),
                facts: "n3 is down".into(),
                clients: "nothing".into(),
                remedy: "start it".into(),
            }],
            cluster_version: 1,
            version_held_back: vec![UpgradeBlocker {
                store: 3,
                why: "it has not been heard".into(),
            }],
            stores: vec![StoreInfo {
                name: "n4".into(),
                catching_up: Some(CatchUpProgress {
                    left_entries: 700,
                    left_ms: Some(90_000),
                }),
                ..StoreInfo::default()
            }],
            ..ClusterStatus::default()
        };
        let text = render_json(&CtlCommand::Status, &status);
        for line in [
            "health            urgent\n",
            "  URGENT          store-down: n3 is down\n    clients feel  nothing\n    to mend it    start it\n",
            "    runbook       docs/runbooks/urgent/store-down.md\n",
            "catching up       n4 misses at least 700 log entries, 90.0 s at this pace\n",
            "placement driver  does not answer\n",
            "cluster version   1, held back by store 3 (it has not been heard)\n",
        ] {
            assert!(text.contains(line), "{text}");
        }
        let older = render_json(&CtlCommand::Status, &ClusterStatus::default());
        assert!(older.starts_with("health            not known"), "{older}");
    }

    #[test]
    fn status_shows_only_debts_beyond_their_bounds() {
        let shown = |size| {
            let debts = vec![DebtInfo {
                kind: "item-expiry".into(),
                unit: "items".into(),
                size,
                bound: 100,
                ..DebtInfo::default()
            }];
            let mut status = ClusterStatus::default();
            status.stores.push(StoreInfo {
                debts,
                ..StoreInfo::default()
            });
            render_json(&CtlCommand::Status, &status)
        };
        assert!(shown(101).contains("101 items"), "{}", shown(101));
        assert!(!shown(100).contains("DEBT"), "{}", shown(100));
    }

    #[test]
    fn bounds() {
        let hex = rangekv_proto::hex::hex;
        let db = keys::Database::new(3);
        for (key, shown) in [
            (hex(&db.slot_start(0)), "db 3"),
            (hex(&db.slot_start(100)), "db 3 slot 100"),
            (hex(b""), "end"),
            (hex(&keys::slot_start(8192)), "slot 8192"),
            (
                hex(&keys::record_key(db, b"foo\xff")),
                "db 3 slot 3391 \"foo\\xff\"",
            ),
            (hex(b"\x10"), "0x10"),
        ] {
            let shown = shown.replace("3391", &keys::slot(b"foo\xff").to_string());
            assert_eq!(bound(&key, "end"), shown);
        }
    }
}
