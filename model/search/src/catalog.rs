//! The definitions of a database's indexes. They are one record, so each change is as atomic and durable as a `SET`.

use crate::args::{quoted, unsupported, Args, Result};
use crate::schema::Schema;
use crate::wire::{Catalog, Entry};
use bytes::Bytes;
use prost::Message;
use rangekv_model::eval::{Txn, View};
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::table::action::{Action, NodeCommand, Search};
use rangekv_model_redis::table::spec;

/// Each search reads the record.
const BYTES_MAX: usize = 1 << 20;

/// Libraries look for different words, as different versions of Redis and Valkey have them.
pub(crate) fn no_index(name: &[u8]) -> String {
    format!(
        "Unknown index name {}: no such index, or its alias is not found",
        quoted(name)
    )
}

/// Which command `FT.*` it is.
pub(crate) fn name_of(args: &[Bytes]) -> Result<Search> {
    match args
        .first()
        .and_then(|name| spec::lookup(name))
        .filter(|spec| spec.accepts(args.len()))
        .map(|spec| spec.action)
    {
        Some(Action::Node(NodeCommand::Search(name))) => Ok(name),
        _ => Err("ERR a range was sent a search that it does not know".into()),
    }
}

impl Catalog {
    pub fn read(view: &dyn View, db: Database) -> Result<Catalog> {
        Catalog::decode(view.get(&keys::indexes(db)).unwrap_or_default())
            .map_err(|why| format!("ERR the definitions of indexes can't be read: {why}"))
    }

    pub fn write(&self, txn: &mut Txn<'_>, db: Database) -> Result<()> {
        match self.encoded_len() {
            0 => txn.delete(keys::indexes(db)),
            1..=BYTES_MAX => txn.put(keys::indexes(db), self.encode_to_vec()),
            _ => {
                return Err("ERR the definitions of a database's indexes have at most 1 MiB".into())
            }
        }
        Ok(())
    }

    /// The place of the index with this name or alias.
    pub fn find(&self, name: &Bytes) -> Result<usize> {
        self.entries
            .iter()
            .position(|it| it.name == name || it.aliases.contains(name))
            .ok_or_else(|| no_index(name))
    }

    /// Carries a command out. Returns the entry that it has made or altered.
    pub fn change(&mut self, args: &[Bytes]) -> Result<Option<Entry>> {
        let command = name_of(args)?;
        let (name, mut rest) = (
            args.get(1).ok_or("ERR a name is missing")?,
            Args(&args[2..]),
        );
        match command {
            Search::Create if self.find(name).is_ok() => Err("Index already exists".into()),
            Search::Create => {
                Schema::parse(rest.0)?;
                self.entries.push(Entry {
                    name: name.clone(),
                    aliases: Vec::new(),
                    definition: rest.0.to_vec(),
                });
                Ok(self.entries.last().cloned())
            }
            Search::Alter if rest.take("SKIPINITIALSCAN") => Err(unsupported("SKIPINITIALSCAN")),
            Search::Alter if rest.take("SCHEMA") && rest.take("ADD") => {
                let at = self.find(name)?;
                // A new field that is called like an option must not become an option of the last one.
                let count =
                    |definition: &[Bytes]| Schema::parse(definition).map(|it| it.fields.len());
                let (entry, on) = (&mut self.entries[at], ["SCHEMA".into()]);
                let expected = count(&entry.definition)? + count(&[&on, rest.0].concat())?;
                entry.definition.extend_from_slice(rest.0);
                if count(&entry.definition)? != expected {
                    return Err(format!(
                        "ERR a field can't be called {}",
                        quoted(&rest.0[0])
                    ));
                }
                Ok(Some(entry.clone()))
            }
            Search::Alter => Err(format!(
                "ERR ALTER must be followed by SCHEMA ADD, not by {}",
                quoted(&args[2])
            )),
            Search::DropIndex => {
                // Redis OM for Node.js expects exactly these words.
                self.entries
                    .remove(self.find(name).map_err(|_| "Unknown Index name")?);
                Ok(None)
            }
            Search::AliasDel => self
                .remove_alias(name)
                .then_some(None)
                .ok_or_else(|| format!("Alias does not exist: {}", quoted(name))),
            Search::AliasAdd | Search::AliasUpdate => {
                let index = self
                    .entries
                    .iter()
                    .position(|it| it.name == args[2])
                    .ok_or_else(|| no_index(&args[2]))?;
                if command == Search::AliasUpdate {
                    self.remove_alias(name);
                }
                if self.find(name).is_ok() {
                    return Err(format!(
                        "Alias already exists: {} names an index",
                        quoted(name)
                    ));
                }
                self.entries[index].aliases.push(name.clone());
                Ok(None)
            }
            Search::Aggregate | Search::Cursor | Search::Info | Search::List | Search::Search => {
                Err("ERR this command changes no index".into())
            }
        }
    }

    fn remove_alias(&mut self, alias: &Bytes) -> bool {
        self.entries
            .iter_mut()
            .any(|entry| entry.aliases.extract_if(.., |it| it == alias).count() > 0)
    }
}
