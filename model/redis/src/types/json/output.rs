//! Writes JSON text, compact or with the white space that `JSON.GET` asks for. serde_json writes the scalars.

use super::work_limit::JsonWorkBudget;
use super::{DEPTH_MAX, DOCUMENT_BYTES_MAX, Json, TOO_DEEP, TOO_LARGE, VALUES_MAX};
use crate::error::CommandError;
use crate::reply;
use crate::types::data_type::TypeResult;
use rangekv_model::memory::make;

pub(super) const REPLY_TOO_LARGE: CommandError =
    CommandError::Of("ERR the reply would have more than 200 MiB of JSON");

/// The white space of a text. The default is none.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct JsonWhitespace<'a> {
    /// Once for each level, at the beginning of a line.
    pub indent: &'a [u8],
    pub newline: &'a [u8],
    /// Behind a colon.
    pub space: &'a [u8],
}

/// A text that is being written.
pub(super) struct JsonWriter<'a> {
    work: &'a JsonWorkBudget<'a>,
    format: JsonWhitespace<'a>,
    /// A document has tighter limits than a reply.
    is_document: bool,
    text: Vec<u8>,
    depth: usize,
    values: usize,
}

impl<'a> JsonWriter<'a> {
    /// The text that is stored. Fails if the document exceeds a limit.
    pub fn document(work: &'a JsonWorkBudget<'a>, document: &Json) -> TypeResult<Vec<u8>> {
        let mut output = JsonWriter::reply(work, JsonWhitespace::default());
        output.is_document = true;
        output.value(document)?;
        Ok(output.text)
    }

    /// The compact text of a value.
    pub fn compact(work: &'a JsonWorkBudget<'a>, value: &Json) -> TypeResult<Vec<u8>> {
        let mut output = JsonWriter::reply(work, JsonWhitespace::default());
        output.value(value)?;
        Ok(output.text)
    }

    pub fn reply(work: &'a JsonWorkBudget<'a>, format: JsonWhitespace<'a>) -> Self {
        JsonWriter {
            work,
            format,
            is_document: false,
            text: Vec::new(),
            depth: 0,
            values: 0,
        }
    }

    pub fn finish(self) -> Vec<u8> {
        self.text
    }

    pub fn value(&mut self, value: &Json) -> TypeResult {
        self.values += 1;
        match value {
            Json::Array(elements) => self.array(elements),
            Json::Object(members) => {
                let members = members.iter().map(|(name, value)| (&name[..], value));
                self.object(members, JsonWriter::value)
            }
            Json::String(text) => self.scalar(text, text.len()),
            other => self.scalar(other, 32),
        }
    }

    pub fn array<'j>(&mut self, elements: impl IntoIterator<Item = &'j Json>) -> TypeResult {
        self.enclose(*b"[]", elements, JsonWriter::value)
    }

    pub fn object<'n, T>(
        &mut self,
        members: impl IntoIterator<Item = (&'n str, T)>,
        mut write: impl FnMut(&mut Self, T) -> TypeResult,
    ) -> TypeResult {
        self.enclose(*b"{}", members, |this, (name, value)| {
            this.scalar(name, name.len())?;
            this.push(b":")?;
            this.push(this.format.space)?;
            write(this, value)
        })
    }

    fn enclose<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T) -> TypeResult,
    ) -> TypeResult {
        self.depth += 1;
        if self.is_document && self.depth > DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        self.push(&[open])?;
        let mut is_empty = true;
        for item in items {
            if !std::mem::take(&mut is_empty) {
                self.push(b",")?;
            }
            self.begin_line()?;
            write(self, item)?;
        }
        self.depth -= 1;
        if !is_empty {
            self.begin_line()?;
        }
        self.push(&[close])
    }

    fn begin_line(&mut self) -> TypeResult {
        self.push(self.format.newline)?;
        if self.format.indent.is_empty() {
            return Ok(());
        }
        (0..self.depth).try_for_each(|_| self.push(self.format.indent))
    }

    /// `bytes` is about the length of its text.
    fn scalar(&mut self, scalar: &(impl serde::Serialize + ?Sized), bytes: usize) -> TypeResult {
        self.prepare(bytes)?;
        serde_json::to_writer(&mut self.text, scalar).expect("a vector takes all bytes");
        self.check_size()
    }

    fn push(&mut self, bytes: &[u8]) -> TypeResult {
        if bytes.is_empty() {
            return Ok(());
        }
        self.prepare(bytes.len())?;
        self.text.extend_from_slice(bytes);
        self.check_size()
    }

    fn prepare(&self, bytes: usize) -> TypeResult {
        // A vector doubles its capacity.
        make(2 * bytes);
        self.work.charge_text(bytes)
    }

    fn check_size(&self) -> TypeResult {
        if self.is_document && (self.text.len() > DOCUMENT_BYTES_MAX || self.values > VALUES_MAX) {
            Err(TOO_LARGE)
        } else if self.text.len() > reply::BYTES_MAX {
            Err(REPLY_TOO_LARGE)
        } else {
            Ok(())
        }
    }
}
