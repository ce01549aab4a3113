//! The command line of `rangekv bench`, and checks that clap can't make.

use super::keys::KeyDistribution;
use super::workload::Op;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum};
use std::time::Duration;

/// Measures a running cluster, or any other server that speaks RESP, DynamoDB or etcd's gRPC.
#[derive(Args, Debug, Clone)]
pub struct BenchArgs {
    /// Servers to load; clients are assigned to them in turn.
    #[arg(
        long,
        value_name = "HOST:PORT,…",
        value_delimiter = ',',
        default_value = "127.0.0.1:6379"
    )]
    pub endpoints: Vec<String>,

    /// Protocol of the servers.
    #[arg(long, value_enum, default_value_t = Protocol::Resp)]
    pub protocol: Protocol,

    /// Route requests as clients of Redis Cluster do: each client connects to every node that
    /// CLUSTER NODES names, and sends each request to the owner of its key's slot.
    #[arg(long)]
    pub cluster: bool,

    /// Redis database that each connection selects.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    pub database: u8,

    /// Command that each request sends.
    #[arg(long, visible_alias = "workload", value_parser = command_parser(), default_value = "set")]
    pub command: OpChoice,

    /// Share of reads, 0.0 to 1.0 [with --command mixed; default: 0.5].
    #[arg(long, value_name = "SHARE")]
    pub reads: Option<f64>,

    /// Concurrent clients, each with its own connection (etcd: see --connections).
    #[arg(long, short = 'c', default_value_t = 64)]
    pub clients: usize,

    /// Requests that a client has in flight. Closed loop: the client sends that many, then awaits
    /// all replies.
    #[arg(long, short = 'P', default_value_t = 1)]
    pub pipeline: usize,

    /// Bytes per written value.
    #[arg(long, short = 'd', value_name = "BYTES", default_value_t = 128)]
    pub value_size: usize,

    /// Number of different keys; for commands on hashes, sets, sorted sets and lists, of elements.
    #[arg(long, short = 'k', default_value_t = 100_000)]
    pub keys: u64,

    /// Number of collections that hold those elements.
    #[arg(long, default_value_t = 1)]
    pub collections: u64,

    /// DynamoDB only: the table; created if it doesn't exist.
    #[arg(long, default_value = "bench")]
    pub table: String,

    /// Text before each key's twelve digits [default: by type, such as key:, counter:, hash:].
    #[arg(long, value_name = "TEXT")]
    pub key_prefix: Option<String>,

    /// How requests spread over the keys.
    #[arg(long, value_enum, default_value_t = KeyDistribution::Uniform)]
    pub distribution: KeyDistribution,

    /// Steepness of --distribution zipf.
    #[arg(long, value_name = "EXPONENT", default_value_t = 0.99)]
    pub zipf_exponent: f64,

    /// Share of the requests that go to the one hot key of --distribution hot.
    #[arg(long, value_name = "SHARE", default_value_t = 1.0)]
    pub hot_share: f64,

    /// How long to measure.
    #[arg(long, value_parser = parse_duration, default_value = "10s", conflicts_with = "requests")]
    pub duration: Duration,

    /// Measure this many requests, instead of a --duration.
    #[arg(long, short = 'n')]
    pub requests: Option<u64>,

    /// Open loop: start this many requests per second, whether or not earlier ones were answered.
    /// Latency then counts from the moment at which a request was due. Without this flag, a client
    /// sends its next requests when it has its replies (closed loop).
    #[arg(long, value_name = "PER_SECOND")]
    pub rate: Option<f64>,

    /// Send load for this long before the measurement begins; its results are dropped.
    #[arg(long, value_parser = parse_duration, default_value = "1s")]
    pub warmup: Duration,

    /// Write every key once before the warm-up, so that reads find something.
    #[arg(long)]
    pub preload: bool,

    /// Give up a request after this long, and count it as an error.
    #[arg(long, value_parser = parse_duration, default_value = "10s")]
    pub timeout: Duration,

    /// Threads of the generator.
    #[arg(long, default_value_t = 1)]
    pub threads: usize,

    /// etcd only: HTTP/2 connections that the clients share [default: one per endpoint].
    #[arg(long)]
    pub connections: Option<usize>,

    /// Seed for keys and values: the same seed gives the same requests.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,

    /// Print one JSON object instead of text.
    #[arg(long)]
    pub json: bool,

    /// Redis only: send these words instead of a --command. Each word may contain one placeholder:
    /// `__key__` for the twelve digits of the request's key, `__other__` for those of another random
    /// key, `__collection__` for those of its collection, or `__value__` for a value.
    /// The word `__number__` is the key's number without leading zeros. The word ';' separates
    /// commands. They count as one request, which fails if any of them answers with an error.
    #[arg(last = true, value_name = "WORD", conflicts_with_all = ["command", "cluster", "preload", "key_prefix"])]
    pub words: Vec<String>,
}

/// Protocol of the servers.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Redis.
    Resp,
    /// etcd v3: Put and linearizable Range.
    Etcd,
    /// DynamoDB over HTTP/1.1.
    Dynamodb,
}

/// The operation of each request; `None` = GET or SET.
pub type OpChoice = Option<Op>;

fn command_parser() -> impl TypedValueParser<Value = OpChoice> {
    let ops = Op::value_variants().iter().flat_map(Op::to_possible_value);
    let mixed = PossibleValue::new("mixed").help("GET or SET, see --reads");
    PossibleValuesParser::new(ops.chain([mixed])).map(|name| Op::from_str(&name, false).ok())
}

impl BenchArgs {
    /// The share of reads of `--command mixed`.
    pub fn read_share(&self) -> f64 {
        self.reads.unwrap_or(0.5)
    }

    /// An error names the flag to change.
    pub fn check(&self) -> Result<(), String> {
        let share = |flag: &str, value: f64| match value {
            v if (0.0..=1.0).contains(&v) => Ok(()),
            v => Err(format!("{flag} {v}: expected a share between 0.0 and 1.0")),
        };
        let at_least_one = |flag: &str, value: u64| match value {
            0 => Err(format!("{flag} 0: expected at least 1")),
            _ => Ok(()),
        };
        share("--hot-share", self.hot_share)?;
        if let Some(reads) = self.reads {
            share("--reads", reads)?;
            if self.command.is_some() {
                return Err("--reads has a meaning with --command mixed only".into());
            }
        }
        at_least_one("--clients", self.clients as u64)?;
        at_least_one("--pipeline", self.pipeline as u64)?;
        at_least_one("--keys", self.keys)?;
        at_least_one("--collections", self.collections)?;
        at_least_one("--threads", self.threads as u64)?;
        at_least_one("--connections", self.connections.unwrap_or(1) as u64)?;
        at_least_one("--requests", self.requests.unwrap_or(1))?;
        if self.keys > super::workload::KEYS_MAX {
            return Err(format!("--keys {}: twelve digits are the most", self.keys));
        }
        if self.cluster && self.protocol != Protocol::Resp {
            return Err("--cluster has a meaning with --protocol resp only".into());
        }
        if self.database != 0 && (self.cluster || self.protocol != Protocol::Resp) {
            return Err("--database needs --protocol resp, without --cluster".into());
        }
        if !self.words.is_empty() && self.protocol != Protocol::Resp {
            return Err("words after -- have a meaning with --protocol resp only".into());
        }
        if self.threads > self.clients {
            return Err(format!(
                "--threads {}: more than the {} clients that they would share",
                self.threads, self.clients
            ));
        }
        let is_positive = |value: f64| value.is_finite() && value > 0.0;
        if !self.rate.is_none_or(is_positive) {
            return Err("--rate: expected more than 0 requests per second".into());
        }
        let exponent = self.zipf_exponent;
        if !is_positive(exponent) {
            return Err(format!("--zipf-exponent {exponent}: expected more than 0"));
        }
        let has = match self.protocol {
            Protocol::Resp => true,
            Protocol::Etcd => matches!(self.command, None | Some(Op::Set | Op::Get | Op::Mset2)),
            Protocol::Dynamodb => matches!(self.command, None | Some(Op::Set | Op::Get | Op::Incr)),
        };
        if !has {
            let value = |value: Option<PossibleValue>| {
                value.map_or_default(|value| value.get_name().to_owned())
            };
            return Err(format!(
                "--command {}: --protocol {} has no such request",
                value(self.command.and_then(|op| op.to_possible_value())),
                value(self.protocol.to_possible_value())
            ));
        }
        Ok(())
    }
}

/// Parses `10s`, `500ms`, `2m`, `1h`; a bare number is in seconds.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number: f64 = text[..text.len() - unit.len()]
        .parse()
        .map_err(|_| format!("'{text}': expected a duration as 10s or 500ms"))?;
    let unknown = || format!("'{text}': unknown unit '{unit}', expected ms, s, m, h or d");
    let seconds = match unit {
        "ms" => number / 1e3,
        "s" | "" => number,
        "m" => number * 60.0,
        "h" => number * 3600.0,
        "d" => number * 86_400.0,
        _ => return Err(unknown()),
    };
    Duration::try_from_secs_f64(seconds).map_err(|error| format!("'{text}': {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        bench: BenchArgs,
    }

    impl BenchArgs {
        /// The checked arguments of a command line.
        pub(crate) fn parse(flags: &str) -> Result<BenchArgs, String> {
            let words = std::iter::once("bench").chain(flags.split_whitespace());
            let cli = Cli::try_parse_from(words).map_err(|error| error.to_string())?;
            cli.bench.check().map(|()| cli.bench)
        }
    }

    #[test]
    fn durations() {
        for (text, expected) in [
            ("10s", Some(Duration::from_secs(10))),
            ("500ms", Some(Duration::from_millis(500))),
            ("1.5s", Some(Duration::from_millis(1500))),
            ("2m", Some(Duration::from_secs(120))),
            ("1h", Some(Duration::from_secs(3600))),
            ("7", Some(Duration::from_secs(7))),
            ("", None),
            ("s", None),
            ("-1s", None),
            ("10d", Some(Duration::from_secs(864_000))),
            ("10w", None),
        ] {
            assert_eq!(parse_duration(text).ok(), expected, "{text}");
        }
    }

    #[test]
    fn refusals_name_the_flag() {
        for (flags, named) in [
            ("--reads 0.5", "--command mixed"),
            ("--command mixed --reads 1.5", "--reads 1.5"),
            ("--hot-share=-1", "--hot-share"),
            ("--clients 0", "--clients"),
            ("--threads 3 --clients 2", "--threads 3"),
            ("--rate 0", "--rate"),
            ("--keys 0", "--keys"),
            ("--keys 9999999999999", "--keys"),
            ("--requests 0", "--requests"),
            ("--requests 5 --duration 1s", "--duration"),
            ("--distribution zipf --zipf-exponent 0", "--zipf-exponent"),
            ("--protocol etcd --command incr", "--command incr"),
            ("--protocol dynamodb --command zadd", "--command zadd"),
            ("--collections 0", "--collections"),
            ("--protocol etcd -- PING", "--protocol resp"),
            ("--command get -- PING", "--command"),
        ] {
            let error = BenchArgs::parse(flags).map(|_| ()).unwrap_err();
            assert!(error.contains(named), "{flags}: {error}");
        }
    }

    #[test]
    fn custom_words_become_one_request() {
        let flags = "-k 2 -d 0 --distribution sequential -- A {__key__}x ; B __other__ v__value__";
        let args = BenchArgs::parse(flags).unwrap();
        let mut requests = crate::workload::RequestGenerator::new(&args, 0, 1);
        let (drawn, mut out) = (requests.draw(), Vec::new());
        requests.encode_resp(drawn, &mut out);
        assert_eq!(
            String::from_utf8(out).unwrap().replace("\r\n", " "),
            "*2 $1 A $15 {000000000000}x *3 $1 B $12 000000000001 $1 v "
        );
        assert_eq!(requests.replies, 2);
    }

    #[test]
    fn defaults_are_valid() {
        assert_eq!(BenchArgs::parse("").unwrap().command, Some(Op::Set));
        let mixed = BenchArgs::parse("--command mixed").unwrap();
        assert_eq!((mixed.command, mixed.read_share()), (None, 0.5));
    }
}
