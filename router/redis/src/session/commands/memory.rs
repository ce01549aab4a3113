//! `MEMORY` except `USAGE`: what this node uses its memory for. Also the memory that one connection holds.

use super::info::human_bytes;
use crate::session::Session;
use bytes::Bytes;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply::{self, ReplyWriter};

/// Above this share of the machine's memory, in percent, `MEMORY DOCTOR` warns.
const HIGH_PERCENT: u64 = 90;

/// Bytes of memory, as far as they are known.
struct MemoryUse {
    used: u64,
    peak: u64,
    of_machine: u64,
    /// Buffers of all clients.
    clients: u64,
}

impl Session {
    /// Bytes of the connection's unanswered commands, of those that it has queued since `MULTI`, and of its replies.
    pub(crate) fn memory_bytes(&self) -> usize {
        let queued = self.transaction.queued().map_or(0, |(_, bytes)| bytes);
        self.pipeline.held_bytes() + self.upload_bytes() + queued + self.output.buffer.len()
    }

    /// Ends the connection because memory is short. Commands that have begun are still answered.
    pub(crate) fn close_for_memory(&mut self) {
        self.transaction.drop_queued();
        self.close(Some(
            "OOM this node has too little memory for the commands of this connection, and closes it",
        ));
    }

    /// Answers a subcommand other than `USAGE` and `HELP`.
    pub(crate) fn memory_command(&self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        match &args[1].to_ascii_lowercase()[..] {
            b"doctor" => Ok(self.text(&self.diagnosis())),
            b"stats" => Ok(self.memory_stats()),
            b"malloc-stats" => Ok(self.text("The allocator keeps no statistics")),
            // The allocator gives back what is unused by itself.
            b"purge" => Ok(reply::ok()),
            _ => Err(CommandError::subcommand_syntax("MEMORY", &args[1]).to_reply()),
        }
    }

    fn memory_metrics(&self) -> MemoryUse {
        let mut lines = Vec::new();
        self.frontend.node.info("memory", &mut lines);
        let of = |name: &str| {
            let line = lines.iter().find(|(known, _)| known == name);
            line.and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
        };
        let used = of("used_memory");
        MemoryUse {
            used,
            peak: of("used_memory_peak").max(used),
            of_machine: of("total_system_memory"),
            clients: self.frontend.clients.buffered() as u64,
        }
    }

    /// Only metrics that are known: there is no count of keys on one node.
    fn memory_stats(&self) -> Bytes {
        let metrics = self.memory_metrics();
        let int = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        let percent = 100.0 * metrics.used as f64 / metrics.peak.max(1) as f64;
        let mut reply = ReplyWriter::new(self.state.protocol);
        reply.map(5);
        reply.bulk(b"peak.allocated").int(int(metrics.peak));
        reply.bulk(b"total.allocated").int(int(metrics.used));
        reply.bulk(b"replication.backlog").int(0);
        reply.bulk(b"clients.normal").int(int(metrics.clients));
        reply.bulk(b"peak.percentage").double(percent);
        reply.finish()
    }

    fn diagnosis(&self) -> String {
        let memory = self.memory_metrics();
        let (used, of_machine, clients) = (memory.used, memory.of_machine, memory.clients);
        let clients_max = self.frontend.config.clients_bytes_max() as u64;
        let mut text = format!(
            "This node uses {} of the machine's {}. Its clients' buffers have {} of at most {}.\n",
            human_bytes(used),
            human_bytes(of_machine),
            human_bytes(clients),
            human_bytes(clients_max),
        );
        let is_high = |part: u64, whole: u64| whole > 0 && part / HIGH_PERCENT * 100 > whole;
        if is_high(used, of_machine) {
            text.push_str(
                "Memory is short: give the machine more, or start the node with smaller caches.\n",
            );
        }
        if is_high(clients, clients_max) {
            text.push_str(
                "Clients send more than they read: CLIENT LIST shows who. The largest buffers are cut off soon.\n",
            );
        }
        text
    }
}
