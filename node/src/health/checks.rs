//! The table of all checks. Causes stand before their effects, and checks are shown in this order.
//!
//! Each check has a page in docs/runbooks/ that begins with its row: `UPDATE_GOLDEN=1 ./x test -p node health::` rewrites that part.

use super::{HealthFinding, Severity};

/// A row of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct HealthCheckSpec {
    /// Scripts and alerts rely on it.
    pub name: &'static str,
    pub severity: Severity,
    /// When it fails.
    pub when: &'static str,
    /// What clients feel.
    pub clients: &'static str,
    /// What mends it. `STORE` stands for the name of the store.
    pub remedy: &'static str,
    /// Its page in docs/runbooks/, in Markdown. Every node serves it.
    pub runbook: &'static str,
}

impl HealthCheckSpec {
    /// A finding about the whole cluster.
    pub fn of_cluster(&'static self, text: impl Into<String>) -> HealthFinding {
        HealthFinding {
            kind: self,
            store: None,
            ranges: Vec::new(),
            text: text.into(),
        }
    }

    /// A finding about the store with this id.
    pub fn of_store(&'static self, store: u64, text: impl Into<String>) -> HealthFinding {
        let store = Some(store);
        HealthFinding {
            store,
            ..self.of_cluster(text)
        }
    }

    /// A finding about the ranges with these ids.
    pub fn of_ranges(&'static self, ranges: Vec<u64>, text: impl Into<String>) -> HealthFinding {
        HealthFinding {
            ranges,
            ..self.of_cluster(text)
        }
    }
}

#[rustfmt::skip]
macro_rules! folder { (Warning) => { "warning" }; (Urgent) => { "urgent" }; (Critical) => { "critical" }; }

macro_rules! checks {
    ($($id:ident = $name:literal, $severity:ident, $when:literal, $clients:literal, $remedy:literal;)*) => {
        $(
            #[doc = $when]
            pub static $id: HealthCheckSpec = HealthCheckSpec {
                name: $name,
                severity: Severity::$severity,
                when: $when,
                clients: $clients,
                remedy: $remedy,
                // A new check needs this file, even if it is empty.
                runbook: include_str!(concat!("../../../docs/runbooks/", folder!($severity), "/", $name, ".md")),
            };
        )*
        /// All checks.
        pub static ALL: &[&HealthCheckSpec] = &[$(&$id),*];
    };
}

checks! {
    NO_MAJORITY = "no-majority", Critical,
        "half or more of the voters of a range are down, or out of the asked node's reach",
        "reads and writes of the keys in these ranges fail",
        "start the stores, or mend the network. If they are lost for good: `rangekv ctl recover --help`";
    WORKER_STUCK = "worker-stuck", Critical,
        "a store's worker has not finished a step for three seconds, most often because its disk hangs",
        "requests fail, unless the other stores can take over",
        "read `dmesg` on its machine. If it happens again: `rangekv ctl store replace STORE NEW`";
    DISK_FULL = "disk-full", Critical,
        "a store has less free disk than its reserve",
        "only reads and deletions work in ranges that it leads, or whose majority is full",
        "delete data or other files, or enlarge the disk";
    MEMORY_SHORT = "memory-short", Critical,
        "a store refuses requests for lack of memory",
        "requests get `TRYAGAIN` or a throttling error",
        "give the store more memory, or less load: `redis-cli CLIENT LIST` shows what each client holds";
    WRITES_STOPPED = "writes-stopped", Critical,
        "RocksDB has taken no writes for five seconds, or a flush or a compaction has failed",
        "writes to the ranges that the store leads wait, or fail",
        "write less, or use a faster disk. After an error, mend the cause that the log names, and restart the store";
    CERTIFICATE_ENDED = "certificate-ended", Critical,
        "the certificate of a node, or of its authority, has ended",
        "clients and other stores can't connect to it",
        "`rangekv cert create-node DIR STORE HOST`, and copy the files. Renew the clients' certificates, too. If `ca.crt` ends, begin with `rangekv cert rotate-ca DIR`";
    NO_LINK = "no-link", Critical,
        "a store has not heard another one for eight seconds, not even through a relay, although that one is up",
        "its clients can't use the ranges that the other store leads",
        "open the gRPC port between the two. `rangekv ctl store list` has their addresses";
    NO_LEADER = "no-leader", Critical,
        "a range has no leader, although a majority of its voters is up",
        "reads and writes of the keys in these ranges fail",
        "`rangekv ctl range show RANGE` says what each replica does";
    OLD_LOCKS = "old-locks", Critical,
        "a transaction across ranges has held keys for more than ten seconds",
        "requests for these keys are refused",
        "it ends when all of its ranges answer again: `rangekv ctl range list` shows which one has no leader";
    CLIENTS_WAIT = "clients-wait", Critical,
        "clients wait for the keys of a command that has run for eight seconds, or have been held by `CLIENT PAUSE` for three",
        "their commands get no answer",
        "`redis-cli SCRIPT KILL`, `FUNCTION KILL` or `CLIENT UNPAUSE`";
    OVER_MAXMEMORY = "over-maxmemory", Critical,
        "a Redis database exceeds its `maxmemory`, and too few keys may be evicted; or eviction has been a fifth behind for 5 minutes",
        "writes get `OOM` if too few keys may be evicted; otherwise the data outgrows its bound",
        "delete keys, or set a higher `maxmemory` or another policy, by `rangekv ctl database set` or `CONFIG SET`";
    TOO_MANY_CLIENTS = "too-many-clients", Critical,
        "for three seconds, a node has refused connections, or has had all that its limit of open files allows",
        "new connections get `ERR max number of clients reached`, or HTTP status 503. A full gRPC or status port closes its idlest connection",
        "`redis-cli CLIENT LIST` shows who leaks connections. Or raise `maxclients`, and the limit of open files";
    CLIENT_ERRORS = "client-errors", Critical,
        "for three seconds or more, a node has answered that it is unavailable, or has refused a hundredth of its requests",
        "requests fail",
        "mend the other checks. `TRYAGAIN` or throttling: `rangekv ctl hot-keys`";
    STORE_DOWN = "store-down", Urgent,
        "a store has sent no heartbeat for `store-silent-after`",
        "its own clients must use another node",
        "start it. If it is lost for good: `rangekv ctl store replace STORE NEW`, and then `rangekv ctl store remove STORE`";
    NO_PLACEMENT_DRIVER = "no-placement-driver", Urgent,
        "the leader of range 1 does not answer the asked node, which then shows only what it knows itself",
        "tables, users and settings can't be changed, and no range is repaired",
        "start a majority of the stores of range 1, or ask another node with `--endpoints`";
    ONE_FAILURE_LEFT = "one-failure-left", Urgent,
        "one more failure would stop a range. A cluster of one store is taken to be meant so",
        "nothing yet",
        "start the stores that are down, or add some with `rangekv start --join`. Stop no other store";
    REPLICA_WRONG = "replica-wrong", Urgent,
        "a replica differs from the others or has a damaged file, and is not replaced yet",
        "wrong answers from that replica",
        "give it what it waits for. `rangekv ctl range check RANGE` checks again";
    SECURE_FILE_UNUSABLE = "secure-file-unusable", Urgent,
        "a certificate, a key, a token or `revoked` in a node's directory of `--secure` has been unreadable or faulty for three seconds",
        "nothing, if it is a certificate: the node keeps the earlier one. But the node would not start again",
        "mend the file that is named, or give it to the user that the node runs as. No restart is needed";
    CERTIFICATE_LACKS_HOST = "certificate-lacks-host", Urgent,
        "a node's certificate is not valid for the host of an address that the node advertises to clients",
        "those that connect to this address and verify the certificate refuse the node",
        "`rangekv cert create-node DIR STORE HOST…` with all its hosts, and copy the files";
    PASSWORD_DIFFERS = "password-differs", Urgent,
        "the Redis password in a node's file or variable is none of those that the cluster accepts, or the file can't be read",
        "all nodes accept the same passwords, but those who use this one get `WRONGPASS`",
        "put the cluster's password into the file. Or have the cluster accept the new one too: `redis-cli ACL SETUSER default '>NEW'`";
    ACCESS_KEYS_DIFFER = "access-keys-differ", Urgent,
        "a node was started with other access keys in its `dynamo-credentials` than most nodes, or without that file",
        "a DynamoDB key works only at some nodes. A node without any key serves everybody",
        "give all nodes the same file, and restart those that had another";
    STORE_MENDING = "store-mending", Urgent,
        "a node has found its files damaged or set back at its start, has joined as a new store, and still copies its replicas",
        "nothing yet",
        "wait, and stop no other store. Then test the disk of its machine";
    RESTORE_ABANDONED = "restore-abandoned", Urgent,
        "the process of a restore or an import has not been heard for a minute",
        "its data stays closed",
        "run the same `rangekv restore` or `rangekv import` again";
    STANDBY_BEHIND = "standby-behind", Urgent,
        "the restore point of a standby is older than two minutes, or it can't load all data of its source",
        "nothing, but a promotion would lack these writes",
        "mend the source's backup, or the cause that the error names. `rangekv ctl jobs` shows the node that loads";
    BACKUP_OLD = "backup-old", Urgent,
        "the newest restore point is older than two minutes; than 26 hours if there are only single backups",
        "nothing, but a restore would lose all writes since then",
        "mend the backup's target, or run `rangekv backup create --to TARGET`";
    UNDER_REPLICATED = "under-replicated", Warning,
        "a range has fewer healthy voters than it should have. A voter that lags is not healthy",
        "nothing yet",
        "wait while replicas move or catch up. `rangekv ctl why RANGE` says why nothing is done";
    DISK_FILLING = "disk-filling", Warning,
        "a store's file system is 80 % used, as `df` counts, or has less than 512 MiB free",
        "nothing yet",
        "enlarge the disk, delete data or other files, or add a store with `rangekv start --join`";
    DISK_FULL_SOON = "disk-full-soon", Warning,
        "a store's disk is full within 14 days, by the trend of the last three days. A process knows the trend after six hours",
        "nothing yet",
        "enlarge the disk, delete data or other files, or add a store with `rangekv start --join`";
    CERTIFICATE_ENDING = "certificate-ending", Warning,
        "the certificate of a node, or of its authority, ends within 30 days",
        "nothing yet. Afterwards they can't connect",
        "`rangekv cert create-node DIR STORE HOST`, and copy the files. Renew the clients' certificates, too. If `ca.crt` ends, begin with `rangekv cert rotate-ca DIR`";
    BACKUP_FAILING = "backup-failing", Warning,
        "the continuous backup, or a job for a table's backup or restore, fails",
        "nothing",
        "mend the cause that the error names";
    BACKUP_INCIDENT = "backup-incident", Warning,
        "in the last day the archive was found damaged or wrong, or the cluster's timeline has forked",
        "nothing. The cluster begins a new full backup if it needs one",
        "find the cause. `rangekv backup list` shows which points are left";
    BACKUP_UNVERIFIED = "backup-unproven", Warning,
        "no point of the continuous backup was compared with the cluster's checksums for three days",
        "nothing, but old objects are not removed",
        "see to it that stores keep running and that the target can be read, then `rangekv backup create`";
    REPLICA_REPLACED = "replica-replaced", Warning,
        "a replica that differed or had a damaged file was replaced in the last day",
        "nothing any more",
        "test the disk and the memory of its machine. If it happens again: `rangekv ctl store replace STORE NEW`";
    DAMAGED_FRAMES = "damaged-frames", Warning,
        "a frame from another store has failed its checksum in the last ten minutes",
        "requests that were under way on that link were repeated, or have failed",
        "test the network cards, cables, switches and memory between the two stores";
    STORE_SHUT_OUT = "store-shut-out", Warning,
        "in the last hour, a store has refused a second process of another store, or one whose data directory is an older copy",
        "nothing: that process serves nobody",
        "find out who has started the copy. If the original is gone and the node does not replace itself: `rangekv ctl store remove`, and let an empty node join";
    DEAD_LINK = "dead-link", Warning,
        "a store reaches another one only through a third, or only with small packets",
        "some requests take a little longer. Without a relay, they fail",
        "mend the network or its MTU, or the firewall of the gRPC port";
    SLOW_STORE = "slow-store", Warning,
        "a store is several times slower than the others, and so leads no data",
        "its own clients may wait longer",
        "find out what slows its machine down, or `rangekv ctl store replace STORE NEW`";
    SLOW_DISK = "slow-disk", Warning,
        "a hundredth of the syncs of a store's log take more than 100 ms",
        "writes are slow",
        "look for other users of the disk with `iotop`, or use a faster one";
    ELECTIONS = "elections", Warning,
        "a store wins elections all the time",
        "requests stall again and again",
        "look for lost packets and starved machines, or run `rangekv ctl config set election-timeout 2s`";
    HOT_KEYS = "hot-keys", Warning,
        "transactions across ranges queue up for the same keys, and a tenth of them waits more than 20 ms",
        "these transactions are slow",
        "give the keys one `{hash tag}`. `rangekv ctl hot-keys` names them";
    CLIENT_LATENCY = "client-latency", Warning,
        "a hundredth of a node's requests take more than half a second. Blocking commands don't count",
        "requests are slow",
        "mend the other checks. `rangekv ctl hot-keys` and `redis-cli SLOWLOG GET` show the load";
    SEARCH_DEGRADED = "search-degraded", Warning,
        "a store can't keep its part of a search index, for lack of memory or disk or after an internal error",
        "searches are right, but slow, and may time out",
        "give the store more memory or disk, or drop an index. It tries again by itself";
    GC_BEHIND = "sweep-behind", Warning,
        "a debt of a store has been at four times its bound for ten minutes, or the store has been counting its keys anew for an hour",
        "writes may be delayed, and expired or deleted data takes disk space",
        "wait, if the store was just added or has crashed. Otherwise mend the other checks, read its log, or use a faster disk";
    CLOCK = "clock", Warning,
        "a store's clock is more than half a second off the majority's",
        "nothing: keys expire by the majority's clocks",
        "run NTP on its machine";
    ZONE_AT_RISK = "zone-at-risk", Warning,
        "the ranges don't lie as the zones demand",
        "nothing yet",
        "add stores in other zones with `rangekv start --join --zone`";
    DRAIN_STUCK = "drain-stuck", Warning,
        "no store can take the replicas of one that is draining or removed",
        "nothing",
        "add a store with `rangekv start --join`, or lower `replication-factor`";
    IMPORT_FAILING = "import-failing", Warning,
        "an import does not get on, or has found differences",
        "nothing",
        "read the output of `rangekv import`";
    CLOSED = "closed", Warning,
        "the cluster or a database is closed for a restore or an import, or as a standby",
        "requests for that data are refused",
        "wait for the restore or the cut-over. `rangekv ctl promote` opens a standby";
    STORE_TROUBLE = "store-trouble", Warning,
        "a store of another release reports something that has no check in this one",
        "that is not known",
        "finish the upgrade";
    NO_BACKUP = "no-backup", Warning,
        "the cluster has never had a backup",
        "nothing, but deleted data can't be restored",
        "start the stores with `--backup-to`, or run `rangekv backup create --to TARGET`";
}

#[cfg(test)]
mod tests {
    use super::*;

    const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs");

    fn runbook(check: &HealthCheckSpec) -> String {
        format!("{}/{}", check.severity.name(), check.name)
    }

    /// `UPDATE_GOLDEN=1` rewrites each page up to its first section.
    #[test]
    fn each_check_has_its_runbook() {
        for check in ALL.iter() {
            let head = format!(
                "# {}\n\n- **Severity:** {}.\n- **Fails when:** {}.\n- **Effect on clients:** {}.\n- **What to do:** {}.\n",
                check.name,
                check.severity.name(),
                check.when,
                check.clients,
                check.remedy
            );
            let path = format!("{DOCS}/runbooks/{}.md", runbook(check));
            let page = std::fs::read_to_string(&path)
                .unwrap_or_else(|error| panic!("create {path}: {error}"));
            let (written, sections) = page.split_at(page.find("\n## ").unwrap_or(page.len()));
            if std::env::var_os("UPDATE_GOLDEN").is_some() {
                std::fs::write(&path, format!("{head}{sections}")).unwrap();
            } else {
                assert_eq!(written, head, "{path}: UPDATE_GOLDEN=1 rewrites it");
            }
        }
    }

    #[test]
    fn the_manual_lists_exactly_these_runbooks() {
        let summary = std::fs::read_to_string(format!("{DOCS}/SUMMARY.md")).unwrap();
        let links = summary.split("](runbooks/").skip(1);
        let pages = links.map(|rest| rest.split_once(".md)").unwrap().0);
        let listed = Vec::from_iter(pages.filter(|page| *page != "README"));
        let mut checks = ALL.to_vec();
        checks.sort_by_key(|check| check.name);
        let wanted = Vec::from_iter(checks.into_iter().map(runbook));
        assert_eq!(listed, wanted, "docs/SUMMARY.md, in alphabetical order");
    }
}
