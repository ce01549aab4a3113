//! Redis's snapshot files. They are read and written in chunks, so neither a file nor a value has to fit into memory.
//!
//! ```text
//! REDIS and 4 digits, or VALKEY and 3 | entry × any number | FF | checksum, 8 bytes; 0 = none
//!
//! type | key | value                 FE | database                   F5 | library of functions
//! FC | expiry time in ms, 8 bytes       FD | expiry time in s, 4 bytes     of the next key
//! FA | name | value                  FB, F4, F8, F9                  hints, which are dropped
//! F7 | module | data of the module
//! ```
//!
//! Invariant (nothing-skipped): each entry that holds data becomes an [`RdbEntry`], or else the reading fails. Entries come before the
//! checksum is known, so nobody may rely on them until [`read`] has succeeded.

use super::write::{RdbOutput, version_of};
use super::{
    BAD, RdbDialect, RdbReader, RdbValue, RdbWriter, VALKEY_VERSION, checksum, kind, module,
};
use crate::error::CommandError;
use crate::functions;
use crate::layout::keys;
use crate::layout::value::ValueRecord;
use crate::number::parse_int;
use crate::rdb::RdbResult;
use crate::types::data_type::StoredValue;
use bytes::Bytes;
use rangekv_model::eval::View;
use std::io::{self, Read, Seek, SeekFrom, Write};

const SLOT_SIZES: u8 = 0xF4;
const MODULE_DATA: u8 = 0xF7;
const IDLE_TIME: u8 = 0xF8;
const FREQUENCY: u8 = 0xF9;
const FIELD: u8 = 0xFA;
const DATABASE_SIZES: u8 = 0xFB;
const EXPIRY_MS: u8 = 0xFC;
const EXPIRY_SECONDS: u8 = 0xFD;
const SELECT: u8 = 0xFE;
const END: u8 = 0xFF;

/// The type byte of values that RangeKV can't hold, and that can be passed over.
const ARRAY: u8 = 28;

const HEADER_BYTES: usize = 9;

/// The version of Redis 5.0 to 6.2. No older one is written.
const VERSION_MIN: u16 = 9;

/// A chunk has about so many bytes. Each record repeats its key, so the chunks of a long key are smaller.
const CHUNK_BYTES: usize = 256 << 10;

/// A part of a file.
pub enum RdbEntry {
    /// A chunk of a value. The chunks of a key follow each other.
    Chunk(RdbValueChunk),
    /// The text of a library of functions.
    Library(Bytes),
    /// The database that is selected where the replication stream goes on behind this file.
    StreamDatabase(u64),
    /// Data that RangeKV can't hold. The reading may go on behind it.
    Unsupported {
        /// Its key; `None` = it belongs to none, as the indexes of a search module.
        key: Option<DatabaseKey>,
        /// What it is, such as `a value of the module vectorset`.
        what: String,
    },
}

/// A key with its database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DatabaseKey {
    /// Any number: Redis may have more databases than RangeKV.
    pub db: u64,
    /// As clients know it.
    pub key: Bytes,
}

impl std::fmt::Display for DatabaseKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (shown, db) = (&self.key[..self.key.len().min(200)], self.db);
        let more = if self.key.len() > 200 { "…" } else { "" };
        let shown = shown.escape_ascii();
        write!(f, "the key \"{shown}{more}\" of database {db}")
    }
}

/// Some elements of a value, or some bytes of a string.
pub struct RdbValueChunk {
    /// The value's key.
    pub name: DatabaseKey,
    /// When the key expires, ms since the Unix epoch.
    pub expires_at_ms: Option<u64>,
    /// It begins the value.
    pub is_first: bool,
    /// It ends the value.
    pub is_last: bool,
    pub(crate) content: RdbValue,
}

impl RdbValueChunk {
    /// What `TYPE` answers for its key.
    pub fn type_name(&self) -> &'static str {
        self.content.kind().name()
    }
}

/// Why a file can't be read or written. The text names the place.
#[derive(Debug, thiserror::Error)]
pub enum RdbFileError {
    /// The bytes can't be had, or can't be passed on.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The bytes are damaged, or the data is beyond RangeKV or the [`RdbDialect`].
    #[error("{0}")]
    Data(String),
}

/// Takes the next entry. An error ends the reading.
pub type EntrySink<'a, E> = &'a mut dyn FnMut(RdbEntry) -> Result<(), E>;

struct RdbFileParser<'a, 't, E> {
    reader: RdbReader<'a>,
    is_of_valkey: bool,
    take: EntrySink<'t, E>,
    /// The error of `take`.
    refusal: Option<E>,
    /// The last key that has begun, and whether its value is being read.
    last: Option<(DatabaseKey, bool)>,
}

/// Reads a whole file.
pub fn read<E: From<RdbFileError>>(source: &mut dyn Read, take: EntrySink<'_, E>) -> Result<(), E> {
    let mut parser = RdbFileParser::new(source, false, take);
    let parsed = parser.file();
    parser.end(parsed)
}

/// Reads the reply to a `DUMP` of the key `name`, which is all that `source` has.
pub fn read_payload<E: From<RdbFileError>>(
    source: &mut dyn Read,
    (name, expires_at_ms): (DatabaseKey, Option<u64>),
    is_of_valkey: bool,
    take: EntrySink<'_, E>,
) -> Result<(), E> {
    let mut parser = RdbFileParser::new(source, is_of_valkey, take);
    let parsed = parser.reader.byte().and_then(|kind| {
        parser.value(kind, name, expires_at_ms)?;
        parser.reader.take(2)?;
        parser.checksum()
    });
    parser.end(parsed)
}

impl<'a, 't, E: From<RdbFileError>> RdbFileParser<'a, 't, E> {
    fn new(source: &'a mut dyn Read, is_of_valkey: bool, take: EntrySink<'t, E>) -> Self {
        RdbFileParser {
            reader: RdbReader::of_file(source),
            is_of_valkey,
            take,
            refusal: None,
            last: None,
        }
    }

    /// Adds the place to an error.
    fn end(self, parsed: RdbResult<()>) -> Result<(), E> {
        let input = self.reader.input.expect("it reads a file");
        let (_, offset) = input.taken(&self.reader.rest);
        let error = match (self.refusal, input.error, parsed) {
            (Some(refusal), ..) => return Err(refusal),
            (_, Some(error), _) => return Err(RdbFileError::Io(error).into()),
            (_, _, Ok(())) => return Ok(()),
            (_, _, Err(error)) => error,
        };
        let text = error.to_string();
        let why = match error {
            _ if error == BAD => "it is damaged",
            CommandError::TooMuch => "one part of a value takes more than 72 MiB",
            _ => text
                .trim_start_matches("ERR ")
                .trim_start_matches("Bad data format: "),
        };
        let place = match self.last {
            Some((name, true)) => format!(", in {name}"),
            Some((name, false)) => format!(", behind {name}"),
            None => String::new(),
        };
        Err(RdbFileError::Data(format!("{why} (at byte {offset}{place})")).into())
    }

    fn emit(&mut self, entry: RdbEntry) -> RdbResult<()> {
        self.refusal = (self.take)(entry).err();
        self.refusal.is_none().ok_or(BAD)
    }

    fn file(&mut self) -> RdbResult<()> {
        const NO_RDB: CommandError =
            CommandError::Of("ERR it is no RDB file: it begins neither with REDIS nor with VALKEY");
        let header = self.reader.take(HEADER_BYTES).map_err(|_| NO_RDB)?;
        self.is_of_valkey = header.starts_with(b"VALKEY");
        let digits = header
            .strip_prefix(b"REDIS")
            .or(header.strip_prefix(b"VALKEY"));
        let version = digits.and_then(|it| std::str::from_utf8(it).ok()?.parse::<u16>().ok());
        let version = version.ok_or(NO_RDB)?;
        self.entries()?;
        self.last = None;
        // Redis 2.4 wrote no checksum.
        if version >= 5 {
            self.checksum()?;
        }
        // `redis-cli --rdb -` leaves the 40 digits that ended the transfer.
        let more = self.reader.take(41);
        let more = more.unwrap_or_else(|_| self.reader.rest.clone());
        if more.is_empty() || more.len() == 40 && more.iter().all(u8::is_ascii_hexdigit) {
            return Ok(());
        }
        Err(CommandError::Of(
            "ERR bytes follow the end of the snapshot, as in an append-only file. Have Redis load it, and import from there",
        ))
    }

    fn checksum(&mut self) -> RdbResult<()> {
        let input = self.reader.input.as_ref().expect("it reads a file");
        let (expected, _) = input.taken(&self.reader.rest);
        let is_whole = [0, expected].contains(&self.reader.time()?);
        is_whole.ok_or(CommandError::Of("ERR it is damaged: its checksum is wrong"))
    }

    fn entries(&mut self) -> RdbResult<()> {
        let (mut db, mut expires_at_ms) = (0, None);
        loop {
            let reader = &mut self.reader;
            reader.begin_chunk(CHUNK_BYTES);
            match reader.byte()? {
                END => return Ok(()),
                SELECT => db = reader.number()?,
                // A time before the epoch has passed like any other.
                EXPIRY_MS => expires_at_ms = Some((reader.time()? as i64).max(1) as u64),
                EXPIRY_SECONDS => {
                    let seconds = i32::from_le_bytes(*reader.take(4)?.first_chunk().ok_or(BAD)?);
                    expires_at_ms = Some(seconds.max(1) as u64 * 1_000);
                }
                DATABASE_SIZES => drop((reader.number()?, reader.number()?)),
                SLOT_SIZES => drop((reader.number()?, reader.number()?, reader.number()?)),
                IDLE_TIME => drop(reader.number()?),
                FREQUENCY => drop(reader.byte()?),
                FIELD => {
                    let (name, value) = (reader.text()?, reader.text()?);
                    let db = parse_int(&value).and_then(|db| u64::try_from(db).ok());
                    if let Some(db) = db.filter(|_| name == "repl-stream-db") {
                        self.emit(RdbEntry::StreamDatabase(db))?;
                    }
                }
                kind::LIBRARY => {
                    let code = reader.text()?;
                    self.emit(RdbEntry::Library(code))?;
                }
                MODULE_DATA => {
                    if let Some(id) = module::pass_keyless(reader, CHUNK_BYTES)? {
                        let what = format!("data of the module {id}");
                        self.emit(RdbEntry::Unsupported { key: None, what })?;
                    }
                }
                0xF0.. => {
                    return Err(CommandError::Of(
                        "ERR it has an entry that RangeKV does not know",
                    ));
                }
                kind => {
                    let key = reader.text()?;
                    self.value(kind, DatabaseKey { db, key }, expires_at_ms.take())?;
                }
            }
        }
    }

    fn value(&mut self, kind: u8, name: DatabaseKey, expires_at_ms: Option<u64>) -> RdbResult<()> {
        self.last = Some((name.clone(), true));
        let chunk = |content, is_first, is_last| {
            let name = name.clone();
            RdbEntry::Chunk(RdbValueChunk {
                name,
                expires_at_ms,
                is_first,
                is_last,
                content,
            })
        };
        let mut module_id = None;
        let unsupported = match kind {
            kind::MODULE => match module::ModuleId(self.reader.number()?) {
                id if id.is_supported() => {
                    module_id = Some(id);
                    None
                }
                id => {
                    module::pass(&mut self.reader, Some(CHUNK_BYTES))?;
                    Some(format!("a value of the module {id}"))
                }
            },
            ARRAY if !self.is_of_valkey => self.pass_array().map(|()| Some("an array".into()))?,
            _ => None,
        };
        let last = if let Some(what) = unsupported {
            let key = Some(name.clone());
            Some(RdbEntry::Unsupported { key, what })
        } else {
            // A chunk waits until it is known whether another one follows.
            let (mut held, mut is_first) = (None, true);
            self.reader
                .begin_chunk((CHUNK_BYTES / (1 + name.key.len() / 128)).max(1));
            let mut emit = |content| {
                if let Some(earlier) = held.replace(content) {
                    let earlier = chunk(earlier, std::mem::take(&mut is_first), false);
                    self.refusal = (self.take)(earlier).err();
                }
                self.refusal.is_none().ok_or(BAD)
            };
            match module_id {
                Some(id) => module::read(id, &mut self.reader, &mut emit)?,
                None => self.reader.value(kind, self.is_of_valkey, &mut emit)?,
            }
            held.map(|content| chunk(content, is_first, true))
        };
        self.last = Some((name, false));
        last.map_or(Ok(()), |entry| self.emit(entry))
    }

    /// `count | 0, or 1 and the last index | (index | tag | element) × count`. The tags 1 and 2 are numbers of 8 bytes.
    fn pass_array(&mut self) -> RdbResult<()> {
        let count = self.reader.number()?;
        if self.reader.number()? == 1 {
            self.reader.number()?;
        }
        for _ in 0..count {
            self.reader.begin_chunk(CHUNK_BYTES);
            match (self.reader.number()?, self.reader.number()?) {
                (_, 0 | 3) => self.reader.value(kind::STRING, false, &mut |_| Ok(()))?,
                (_, 1 | 2) => drop(self.reader.take(8)?),
                _ => return Err(BAD),
            }
        }
        Ok(())
    }
}

// ---- Writing

/// A summary of a written file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RdbFileSummary {
    /// Keys of all databases.
    pub keys: u64,
    /// Libraries of functions.
    pub libraries: u64,
    /// The oldest version of the format that has all this.
    pub version: u16,
}

/// The data that [`write()`] exports.
pub struct ExportSelection<'a> {
    /// The records, in the separate layout. It must allow reads while it is scanned.
    pub view: &'a dyn View,
    /// Who must be able to read the file.
    pub dialect: RdbDialect,
    /// Idempotent ids of streams that have expired at this time are omitted, ms since the Unix epoch. As in Redis, an expired key is written
    /// with its time, and the server that loads the file drops it.
    pub now_ms: u64,
    /// Hears the number of keys so far, and the slot that is reached in the present database.
    pub progress: &'a dyn Fn(u64, u16),
}

fn header(version: u16) -> String {
    match version {
        VALKEY_VERSION => format!("VALKEY{version:03}"),
        _ => format!("REDIS{version:04}"),
    }
}

/// Writes a file with all functions and keys, in the order of their records. Its header has the dialect's version:
/// see [`lower_version`].
pub fn write(
    selection: &ExportSelection<'_>,
    sink: Box<dyn Write>,
) -> Result<RdbFileSummary, RdbFileError> {
    write_keys(selection, None, sink)
}

/// As [`write()`]. With `only`, the file has no functions, and only the keys whose metadata records these are.
pub fn write_keys(
    selection: &ExportSelection<'_>,
    only: Option<&[Bytes]>,
    sink: Box<dyn Write>,
) -> Result<RdbFileSummary, RdbFileError> {
    let ExportSelection { view, dialect, .. } = *selection;
    let mut file = RdbFileWriter {
        selection,
        out: RdbWriter::default(),
        db: None,
        written: RdbFileSummary::default(),
    };
    file.written.version = VERSION_MIN;
    (file.out.dialect, file.out.now_ms) = (dialect, selection.now_ms);
    file.out.file = Some(Box::new(RdbOutput {
        sink,
        error: None,
        checksum: 0,
        key: Vec::new(),
        kind: 0,
    }));
    let newest = (VERSION_MIN..=VALKEY_VERSION).rfind(|it| dialect.reads(*it));
    file.out
        .raw(header(newest.unwrap_or(VERSION_MIN)).as_bytes());

    let libraries = view.get(keys::FUNCTIONS).filter(|_| only.is_none());
    let libraries = functions::read(&libraries.unwrap_or_default());
    for library in libraries.ok_or_else(|| unreadable(&"the functions"))? {
        file.out.byte(kind::LIBRARY).text(&library.code);
        let what = format!("the library of functions {}", library.name);
        file.needs(kind::LIBRARY, &what)?;
        file.written.libraries += 1;
    }
    for key in only.unwrap_or_default() {
        view.get(key).map_or(Ok(()), |it| file.key(key, &it))?;
    }
    let span = keys::all_databases();
    let (mut next, end) = (Some(span.start), span.end);
    while let Some(start) = next.take().filter(|_| only.is_none()) {
        let mut result = Ok(());
        view.scan(&start, &end, &mut |key, record| {
            if !keys::is_metadata(key) {
                next = keys::next_user_key_prefix(key);
                return crate::continue_if(next.is_none());
            }
            result = file.key(key, record);
            crate::continue_if(result.is_ok() && file.out.goes_on())
        });
        result?;
    }
    file.out.byte(END).drain();
    let mut output = file.out.file.expect("it was set");
    output.error.map_or(Ok(()), Err)?;
    output.sink.write_all(&output.checksum.to_le_bytes())?;
    output.sink.flush()?;
    Ok(file.written)
}

struct RdbFileWriter<'a> {
    selection: &'a ExportSelection<'a>,
    out: RdbWriter,
    /// The database that is selected.
    db: Option<u8>,
    written: RdbFileSummary,
}

fn unreadable(what: &dyn std::fmt::Display) -> RdbFileError {
    RdbFileError::Data(format!("{what} was written by a later version of RangeKV"))
}

impl RdbFileWriter<'_> {
    /// Writes the value whose metadata record this is.
    fn key(&mut self, key: &[u8], record: &[u8]) -> Result<(), RdbFileError> {
        let key = Bytes::copy_from_slice(key);
        let value = ValueRecord::parse(Bytes::copy_from_slice(record));
        let (slot, db, name) = keys::decode(&key).expect("it is a key's metadata record");
        let db = db.number;
        if self.db.replace(db) != Some(db) {
            self.out.byte(SELECT).length(db.into());
        }
        if let Some(at_ms) = value.expires_at_ms {
            self.out.byte(EXPIRY_MS).raw(&at_ms.to_le_bytes());
        }
        name[..].clone_into(&mut self.output().key);
        let name = DatabaseKey {
            db: db.into(),
            key: name.into_owned().into(),
        };
        let stored = StoredValue::open(&key, &value).map_err(|_| unreadable(&name))?;
        stored.dump(self.selection.view, &mut self.out);
        self.written.keys += 1;
        (self.selection.progress)(self.written.keys, slot);
        let kind = self.output().kind;
        self.needs(kind, &name)
    }

    fn output(&mut self) -> &mut RdbOutput {
        self.out.file.as_mut().expect("it writes a file")
    }

    /// Notes that `what` has this type byte. Fails if the dialect lacks it.
    fn needs(&mut self, kind: u8, what: &dyn std::fmt::Display) -> Result<(), RdbFileError> {
        let version = version_of(kind);
        self.written.version = self.written.version.max(version);
        let needed = match version {
            _ if kind == kind::MODULE && self.selection.dialect != RdbDialect::Redis8_8 => {
                "is a JSON document or a suggestion dictionary, which needs Redis 8"
            }
            _ if self.selection.dialect.reads(version) => return Ok(()),
            10 => "needs Redis 7.0",
            12 => "has fields with TTLs, which need Redis 7.4 or Valkey 9",
            _ => "is a stream with idempotent ids or released entries, which need Redis 8.8",
        };
        Err(RdbFileError::Data(format!("{what} {needed}")))
    }
}

/// Gives a file the [version](RdbFileSummary::version) that it needs, so that older servers read it. This reads the file once.
pub fn lower_version(file: &mut (impl Read + Write + Seek), version: u16) -> io::Result<()> {
    let mut left = file.seek(SeekFrom::End(-8))?;
    file.rewind()?;
    file.write_all(header(version).as_bytes())?;
    file.rewind()?;
    let (mut sum, mut buffer) = (0, vec![0; CHUNK_BYTES]);
    while left > 0 {
        let chunk = &mut buffer[..left.min(CHUNK_BYTES as u64) as usize];
        file.read_exact(chunk)?;
        (sum, left) = (checksum::extend(sum, chunk), left - chunk.len() as u64);
    }
    file.write_all(&sum.to_le_bytes())
}
