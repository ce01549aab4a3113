//! What `FT.CREATE` defines: which keys are documents of an index, and which fields they have.

use crate::aggregate::expression::Expression;
use crate::args::{ArgParser, Result, quoted, unknown, unsupported, upper};
use crate::guard;
use crate::tokenizer::{Language, StopWords, default_stop_words, lower};
use crate::vector::VectorField;
use bytes::Bytes;
use rangekv_model::memory;
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::types::json::JsonPath;

/// As in Redis.
const FIELDS_MAX: usize = 1_024;

/// Options by which Redis saves memory or time. They change nothing here.
const HINTS: [&str; 6] = [
    "ASYNC",
    "MAXTEXTFIELDS",
    "NOFIELDS",
    "NOFREQS",
    "NOHL",
    "NOOFFSETS",
];

#[derive(Debug, Default)]
pub(crate) struct Schema {
    pub is_json: bool,
    /// Never empty.
    pub prefixes: Vec<Bytes>,
    /// As it was typed, and parsed.
    pub filter: Option<(Bytes, Expression)>,
    pub language: Language,
    /// Of documents without a `score_field`; 0 to 1.
    pub score: f64,
    pub score_field: Option<FieldLocation>,
    pub stop_words: StopWords,
    pub hints: Vec<&'static str>,
    /// Keys with this [mark](crate::skip_initial_scan) are left out.
    pub skip_mark: Option<u64>,
    pub fields: Vec<SchemaField>,
}

/// The arguments of a definition before `SCHEMA`. Its expression and paths are not parsed yet, so rights are cheap to check.
#[derive(Default)]
pub struct FtCreateOptions<'a> {
    pub(crate) is_json: bool,
    /// Never empty.
    pub(crate) prefixes: Vec<Bytes>,
    filter: Option<&'a Bytes>,
    language: Language,
    score: Option<f64>,
    score_field: Option<&'a Bytes>,
    stop_words: Option<&'a [Bytes]>,
    hints: Vec<&'static str>,
    /// In a stored definition it comes from `FT.ALTER`, and says that the index may have more documents than in Redis.
    pub skips_initial_scan: bool,
    /// What `FT.CREATE` stores in the place of `SKIPINITIALSCAN`.
    pub(crate) skip_mark: Option<u64>,
    /// The positions of the arguments that set these two, ascending.
    pub(crate) skip_positions: Vec<usize>,
    /// The arguments behind `SCHEMA`.
    fields: &'a [Bytes],
}

/// The kind of access that a command has to the documents of an index.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DocumentAccess {
    /// To search them, or to change their index.
    Read,
    /// `FT.DROPINDEX DD`.
    Delete,
    /// Skip marks take space, and abort the transactions that watch the keys.
    Mark,
}

/// A field of a hash, or a path in a JSON document.
#[derive(Clone, Debug)]
pub(crate) struct FieldLocation {
    pub text: Bytes,
    /// `None` in a hash. In a JSON document, such a location finds nothing.
    pub path: Option<JsonPath>,
}

#[derive(Debug)]
pub(crate) struct SchemaField {
    /// As queries call it.
    pub name: Bytes,
    pub location: FieldLocation,
    pub kind: FieldKind,
    /// Its options without a value, such as `SORTABLE`.
    pub flags: Vec<&'static str>,
}

#[derive(Debug)]
pub(crate) enum FieldKind {
    Tag { separator: Option<u8> },
    Text { weight: f64 },
    Numeric,
    Geo,
    Vector(VectorField),
}

impl FieldKind {
    pub fn name(&self) -> &'static str {
        match self {
            FieldKind::Tag { .. } => "TAG",
            FieldKind::Text { .. } => "TEXT",
            FieldKind::Numeric => "NUMERIC",
            FieldKind::Geo => "GEO",
            FieldKind::Vector(_) => "VECTOR",
        }
    }

    fn flags(&self) -> &'static [&'static str] {
        match self {
            FieldKind::Tag { .. } => &[
                "CASESENSITIVE",
                "SORTABLE",
                "UNF",
                "NOINDEX",
                "WITHSUFFIXTRIE",
                "INDEXEMPTY",
                "INDEXMISSING",
            ],
            FieldKind::Text { .. } => &[
                "SORTABLE",
                "UNF",
                "NOSTEM",
                "NOINDEX",
                "WITHSUFFIXTRIE",
                "INDEXEMPTY",
                "INDEXMISSING",
            ],
            FieldKind::Numeric | FieldKind::Geo => &["SORTABLE", "UNF", "NOINDEX", "INDEXMISSING"],
            FieldKind::Vector(_) => &["INDEXMISSING"],
        }
    }
}

impl FieldLocation {
    pub fn parse(text: &Bytes, is_json: bool) -> Result<FieldLocation> {
        let path = is_json
            .then(|| JsonPath::parse(&String::from_utf8_lossy(text)))
            .transpose();
        Ok(FieldLocation {
            text: text.clone(),
            path: path.map_err(|why| format!("ERR Invalid JSONPath {}: {why}", quoted(text)))?,
        })
    }
}

impl SchemaField {
    pub fn has(&self, flag: &str) -> bool {
        self.flags.contains(&flag)
    }

    fn parse(text: &Bytes, args: &mut ArgParser<'_>, is_json: bool) -> Result<SchemaField> {
        let name = args.option("AS")?.unwrap_or(text);
        let typed = args
            .next()
            .ok_or_else(|| format!("ERR Field {} does not have a type", quoted(name)))?;
        let mut kind = match &upper(typed)[..] {
            "TAG" => FieldKind::Tag {
                separator: (!is_json).then_some(b','),
            },
            "TEXT" => FieldKind::Text { weight: 1.0 },
            "NUMERIC" => FieldKind::Numeric,
            "GEO" => FieldKind::Geo,
            "VECTOR" => FieldKind::Vector(VectorField::parse(
                args.value("VECTOR")?,
                args.list("VECTOR")?,
            )?),
            "GEOSHAPE" => return Err(unsupported("GEOSHAPE")),
            _ => {
                let (typed, name) = (quoted(typed), quoted(name));
                return Err(format!("ERR Invalid field type {typed} for field {name}"));
            }
        };
        let (known, mut flags) = (kind.flags(), Vec::new());
        loop {
            match &mut kind {
                FieldKind::Tag { separator } if args.take("SEPARATOR") => {
                    match &args.value("SEPARATOR")?[..] {
                        [one] => *separator = Some(*one),
                        other => {
                            return Err(format!(
                                "ERR Tag separator must be a single character. Got {}",
                                quoted(other)
                            ));
                        }
                    }
                }
                FieldKind::Text { weight } if args.take("WEIGHT") => {
                    *weight = crate::args::weight(args.value("WEIGHT")?, "WEIGHT")?
                }
                FieldKind::Text { .. } if args.take("PHONETIC") => {
                    return Err(unsupported("PHONETIC"));
                }
                _ => match known.iter().find(|flag| args.take(flag)) {
                    Some(flag) => flags.push(*flag),
                    None => break,
                },
            }
        }
        let in_order = known.iter().copied().filter(|it| flags.contains(it));
        Ok(SchemaField {
            name: name.clone(),
            location: FieldLocation::parse(text, is_json)?,
            kind,
            flags: in_order.collect(),
        })
    }
}

impl<'a> FtCreateOptions<'a> {
    /// `definition` has the arguments of `FT.CREATE` behind the name.
    pub fn parse(definition: &'a [Bytes]) -> Result<FtCreateOptions<'a>> {
        guard::spend(definition.len() as u64 / 8);
        memory::make(size_of_val(definition));
        let (mut args, mut options) = (ArgParser(definition), FtCreateOptions::default());
        while !args.take("SCHEMA") {
            let at = definition.len() - args.0.len();
            let typed = args.next().ok_or("ERR No schema found")?;
            match &upper(typed)[..] {
                "ON" if args.take("HASH") => options.is_json = false,
                "ON" if args.take("JSON") => options.is_json = true,
                "ON" => {
                    let typed = quoted(args.value("ON")?);
                    return Err(format!("ERR Invalid rule type {typed}: it is HASH or JSON"));
                }
                "PREFIX" => options.prefixes.extend_from_slice(args.list("PREFIX")?),
                "FILTER" => options.filter = Some(args.value("FILTER")?),
                "LANGUAGE" => options.language = Language::parse(args.value("LANGUAGE")?)?,
                "SCORE" => options.score = Some(args.number("SCORE")?),
                "SCORE_FIELD" => options.score_field = Some(args.value("SCORE_FIELD")?),
                "STOPWORDS" => options.stop_words = Some(args.list("STOPWORDS")?),
                "SKIPINITIALSCAN" => {
                    options.skips_initial_scan = true;
                    options.skip_positions.push(at);
                }
                crate::skip_initial_scan::OPTION => {
                    options.skip_mark = Some(args.number(crate::skip_initial_scan::OPTION)?);
                    options.skip_positions.extend([at, at + 1]);
                }
                word @ ("LANGUAGE_FIELD" | "PAYLOAD_FIELD" | "TEMPORARY" | "INDEXALL") => {
                    return Err(unsupported(word));
                }
                word => match HINTS.into_iter().find(|it| *it == word) {
                    Some(hint) => options.hints.push(hint),
                    None => return Err(unknown(typed)),
                },
            }
        }
        if options.prefixes.is_empty() {
            options.prefixes.push(Bytes::new());
        }
        options.fields = args.0;
        Ok(options)
    }

    /// Whether a user has this access to every key that the index could ever have.
    pub fn allow(&self, rights: &AclRights, access: DocumentAccess) -> bool {
        rights.cover_prefixes(&self.prefixes, access != DocumentAccess::Read, guard::spend)
    }
}

/// Refuses a user who lacks rights to a prefix of the index. `None` = the user may do everything.
pub fn authorize(
    rights: Option<&AclRights>,
    definition: &[Bytes],
    access: DocumentAccess,
) -> Result<()> {
    let refusal = match access {
        // Programs compare these words with Redis's.
        DocumentAccess::Read => "User does not have the required permissions to query the index",
        DocumentAccess::Mark => {
            "SKIPINITIALSCAN needs the right to write all keys with the index's prefixes"
        }
        DocumentAccess::Delete => "DD needs the right to write all keys with the index's prefixes",
    };
    match rights {
        Some(rights) if !FtCreateOptions::parse(definition)?.allow(rights, access) => {
            Err(format!("NOPERM {refusal}"))
        }
        _ => Ok(()),
    }
}

impl Schema {
    /// `definition` has the arguments of `FT.CREATE` behind the name.
    pub fn parse(definition: &[Bytes]) -> Result<Schema> {
        // Paths and expressions count their own work.
        for argument in definition {
            guard::read(argument.len());
            // As text, a byte that is no UTF-8 takes three.
            memory::make(size_of::<SchemaField>() + 3 * argument.len());
        }
        let options = FtCreateOptions::parse(definition)?;
        let filter = options
            .filter
            .map(|text| Expression::parse(text).map(|parsed| (text.clone(), parsed)));
        let score_field = options
            .score_field
            .map(|it| FieldLocation::parse(it, options.is_json));
        let mut schema = Schema {
            is_json: options.is_json,
            prefixes: options.prefixes,
            filter: filter.transpose()?,
            language: options.language,
            score: options.score.unwrap_or(1.0),
            score_field: score_field.transpose()?,
            stop_words: options.stop_words.map_or_else(default_stop_words, |words| {
                words.iter().map(|it| lower(it)).collect()
            }),
            hints: options.hints,
            skip_mark: options.skip_mark,
            fields: Vec::new(),
        };
        if !(0.0..=1.0).contains(&schema.score) {
            return Err(format!(
                "ERR Invalid score '{}': it lies between 0 and 1",
                schema.score
            ));
        }
        let mut args = ArgParser(options.fields);
        while let Some(text) = args.next() {
            let field = SchemaField::parse(text, &mut args, schema.is_json)?;
            if schema.find(&field.name).is_some() {
                let name = String::from_utf8_lossy(&field.name);
                return Err(format!("Duplicate field in schema - {name}"));
            }
            if schema.fields.len() == FIELDS_MAX {
                return Err(format!(
                    "ERR Schema is limited to {FIELDS_MAX} fields: {} is one too many",
                    quoted(&field.name)
                ));
            }
            schema.fields.push(field);
        }
        if schema.fields.is_empty() {
            return Err("ERR Fields arguments are missing".into());
        }
        Ok(schema)
    }

    /// The number of a field.
    pub fn find(&self, name: &[u8]) -> Option<usize> {
        guard::look_up(name, self.fields.len());
        self.fields.iter().position(|field| field.name == name)
    }

    /// The number of a field that has tags.
    pub fn tag_field(&self, name: &[u8]) -> Result<usize> {
        match self.find(name) {
            Some(field) if matches!(self.fields[field].kind, FieldKind::Tag { .. }) => Ok(field),
            Some(_) => Err(format!("Not a tag field: {}", quoted(name))),
            None => Err(format!("No such field: {}", quoted(name))),
        }
    }

    /// Where a client's `name` points: to a field of the schema, or to another part of the document.
    pub fn locate(&self, name: &Bytes) -> Result<FieldLocation> {
        match self.find(name) {
            Some(field) => Ok(self.fields[field].location.clone()),
            None => FieldLocation::parse(name, self.is_json && name.starts_with(b"$")),
        }
    }

    /// The fields that want a graph, with their numbers.
    pub fn graph_fields(&self) -> impl Iterator<Item = (usize, &VectorField)> {
        let numbered = self.fields.iter().enumerate();
        numbered.filter_map(|(number, field)| match &field.kind {
            FieldKind::Vector(vector) if vector.hnsw.is_some() => Some((number, vector)),
            _ => None,
        })
    }
}
