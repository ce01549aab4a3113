//! The definitions of a database's indexes. They are one record, so each change is as atomic and durable as a `SET`.
//!
//! The evaluation that makes a change also checks its user's rights, so a name can't come to mean another index in between.

use crate::args::{ArgParser, Result, quoted, unknown};
use crate::schema::{DocumentAccess, FtCreateOptions, Schema, authorize};
use crate::wire::{Catalog, Entry, Request, Response};
use crate::{guard, skip_initial_scan};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{EvalContext, Txn, View};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::table::action::{CrossNodeCommand, RouterAction, SearchCommand};
use rangekv_model_redis::table::spec;

/// Each search reads the record.
const BYTES_MAX: usize = 1 << 20;

/// The error for a missing index. Libraries look for different words, as different versions of Redis and Valkey have them.
pub fn no_index(name: &[u8]) -> String {
    let name = quoted(name);
    format!("Unknown index name {name}: no such index, or its alias is not found")
}

/// Which command `FT.*` it is.
pub(crate) fn name_of(args: &[Bytes]) -> Result<SearchCommand> {
    let spec = args.first().and_then(|name| spec::lookup(name));
    let spec = spec.filter(|spec| spec.accepts(args.len()));
    match spec.map(|spec| spec.action) {
        Some(RouterAction::Node(CrossNodeCommand::Search(name))) => Ok(name),
        _ => Err("ERR a range was sent a search that it does not know".into()),
    }
}

impl Catalog {
    pub fn read(view: &dyn View, db: Database) -> Result<Catalog> {
        let record = view.get(&keys::indexes(db)).unwrap_or_default();
        // An argument may take only two bytes of it.
        guard::read(record.len() / 4);
        rangekv_model::memory::make(record.len() / 2 * size_of::<Bytes>());
        Catalog::decode(record)
            .map_err(|why| format!("ERR the definitions of indexes can't be read: {why}"))
    }

    pub fn write(&self, txn: &mut Txn<'_>, db: Database) -> Result<()> {
        match self.encoded_len() {
            0 => txn.delete(keys::indexes(db)),
            1..=BYTES_MAX => txn.put(keys::indexes(db), self.encode_to_vec()),
            _ => {
                return Err(
                    "ERR the definitions of a database's indexes have at most 1 MiB".into(),
                );
            }
        }
        Ok(())
    }

    /// The place of the index with this name or alias.
    pub fn find(&self, name: &Bytes) -> Result<usize> {
        let is_named = |it: &Entry| it.name == name || it.aliases.contains(name);
        let at = self.entries.iter().position(is_named);
        at.ok_or_else(|| no_index(name))
    }

    /// Carries the request's command out. Answers the entry that it has made or altered, or the mark that it has reserved.
    pub fn change(&mut self, context: &EvalContext<'_>, request: &Request) -> Result<Response> {
        let (args, rights) = (&request.args, request.rights()?);
        let command = name_of(args)?;
        let name = args.get(1).ok_or("ERR a name is missing")?;
        let mut rest = ArgParser(&args[2..]);
        let check =
            |definition: &[Bytes]| authorize(rights.as_ref(), definition, DocumentAccess::Read);
        // The index that the command changes, or the alias's old target.
        if let Ok(at) = self.find(name) {
            check(&self.entries[at].definition)?;
            if let Some(expected) = &request.expected {
                self.entries[at].confirm(expected)?;
            }
        }
        let skips_initial_scan = match command {
            SearchCommand::Create => FtCreateOptions::parse(rest.0)?.skips_initial_scan,
            _ => command == SearchCommand::Alter && rest.take("SKIPINITIALSCAN"),
        };
        let mut response = Response::default();
        let changed: Result<Option<Entry>> = match command {
            SearchCommand::Create if self.find(name).is_ok() => Err("Index already exists".into()),
            SearchCommand::Create => {
                check(rest.0)?;
                if Schema::parse(rest.0)?.skip_mark.is_some() {
                    return Err(unknown(skip_initial_scan::OPTION.as_bytes()));
                }
                let definition = match &request.marking {
                    Some(marking) => self.claim_mark(marking.mark, rest.0)?,
                    None if skips_initial_scan => {
                        authorize(rights.as_ref(), rest.0, DocumentAccess::Mark)?;
                        response.marking = Some(self.reserve_mark(context)?);
                        return Ok(response);
                    }
                    None => rest.0.to_vec(),
                };
                self.entries.push(Entry {
                    name: name.clone(),
                    aliases: Vec::new(),
                    definition,
                    id: context.seed,
                });
                Ok(self.entries.last().cloned())
            }
            SearchCommand::Alter if rest.take("SCHEMA") && rest.take("ADD") => {
                let at = self.find(name)?;
                self.entries[at].add_fields(rest.0, skips_initial_scan)?;
                Ok(Some(self.entries[at].clone()))
            }
            SearchCommand::Alter => Err(format!(
                "ERR ALTER must be followed by SCHEMA ADD, not by {}",
                quoted(&args[2])
            )),
            SearchCommand::DropIndex => {
                // Redis OM for Node.js expects exactly these words.
                self.entries
                    .remove(self.find(name).map_err(|_| "Unknown Index name")?);
                Ok(None)
            }
            SearchCommand::AliasDel if self.remove_alias(name) => Ok(None),
            SearchCommand::AliasDel => Err(format!("Alias does not exist: {}", quoted(name))),
            SearchCommand::AliasAdd | SearchCommand::AliasUpdate => {
                let index = self.entries.iter().position(|it| it.name == args[2]);
                let index = index.ok_or_else(|| no_index(&args[2]))?;
                check(&self.entries[index].definition)?;
                if command == SearchCommand::AliasUpdate {
                    self.remove_alias(name);
                }
                if self.find(name).is_ok() {
                    let name = quoted(name);
                    return Err(format!("Alias already exists: {name} names an index"));
                }
                self.entries[index].aliases.push(name.clone());
                Ok(None)
            }
            SearchCommand::Aggregate
            | SearchCommand::Cursor
            | SearchCommand::Explain
            | SearchCommand::Info
            | SearchCommand::List
            | SearchCommand::Search
            | SearchCommand::TagVals => Err("ERR this command changes no index".into()),
        };
        response.entries.extend(changed?);
        Ok(response)
    }

    fn remove_alias(&mut self, alias: &Bytes) -> bool {
        let remove = |entry: &mut Entry| entry.aliases.extract_if(.., |it| it == alias).count() > 0;
        self.entries.iter_mut().any(remove)
    }
}

impl Entry {
    /// Fails if the index was altered or created anew since it was read as `earlier`.
    pub fn confirm(&self, earlier: &Entry) -> Result<()> {
        if (self.id, &self.name, &self.definition)
            == (earlier.id, &earlier.name, &earlier.definition)
        {
            return Ok(());
        }
        Err(format!(
            "ERR the index {} was changed while this command ran, and is not dropped",
            quoted(&earlier.name)
        ))
    }

    fn add_fields(&mut self, fields: &[Bytes], skips_initial_scan: bool) -> Result<()> {
        let old = Schema::parse(&self.definition)?;
        let added = Schema::parse(&[&[Bytes::from("SCHEMA")][..], fields].concat())?;
        self.definition.extend_from_slice(fields);
        // A new field that is called like an option must not become an option of the last one.
        if Schema::parse(&self.definition)?.fields.len() != old.fields.len() + added.fields.len() {
            let name = quoted(&fields[0]);
            return Err(format!("ERR a field can't be called {name}"));
        }
        // A field brings further keys into the index only if the filter reads it.
        let names = old.filter.as_ref().map_or_default(|it| it.1.names());
        if !skips_initial_scan {
            self.definition = skip_initial_scan::without_skipping(&self.definition)?;
        } else if names.iter().any(|name| added.find(name).is_some()) {
            self.definition.insert(0, "SKIPINITIALSCAN".into());
        }
        Ok(())
    }
}
