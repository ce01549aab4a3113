//! Writes [encoded items](EncodedItems) as JSON, without decoding them first.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use rangekv_model_dynamo::encoded_items::EncodedItems;
use rangekv_model_dynamo::item_codec::{DecodeCursor, ValueHeader};
use rangekv_model_dynamo::number::Number;

/// Appends an array of `items`. Returns `None` if they are damaged. Texts are not checked for being UTF-8.
pub fn write(out: &mut Vec<u8>, items: &EncodedItems) -> Option<()> {
    let mut input = items.input();
    out.reserve(input.0.len() + 16 * items.values() + 256);
    each(out, *b"[]", items.len(), |out| {
        let attributes = input.count()?;
        entries(out, &mut input, attributes, 0)
    })
}

/// Appends one item, as [`write()`] does.
pub fn write_one(out: &mut Vec<u8>, item: &[u8]) -> Option<()> {
    let mut input = DecodeCursor(item);
    let attributes = input.count()?;
    entries(out, &mut input, attributes, 0)
}

/// Writes `count` elements between `brackets`.
fn each(
    out: &mut Vec<u8>,
    brackets: [u8; 2],
    count: usize,
    mut element: impl FnMut(&mut Vec<u8>) -> Option<()>,
) -> Option<()> {
    out.push(brackets[0]);
    for n in 0..count {
        if n > 0 {
            out.push(b',');
        }
        element(out)?;
    }
    out.push(brackets[1]);
    Some(())
}

fn entries(
    out: &mut Vec<u8>,
    input: &mut DecodeCursor<'_>,
    count: usize,
    depth: usize,
) -> Option<()> {
    each(out, *b"{}", count, |out| {
        text(out, input.bytes()?)?;
        out.push(b':');
        value(out, input, depth)
    })
}

fn value(out: &mut Vec<u8>, input: &mut DecodeCursor<'_>, depth: usize) -> Option<()> {
    let head = input.head(depth)?;
    out.extend_from_slice(match head {
        ValueHeader::S(_) => br#"{"S":"#,
        ValueHeader::N(_) => br#"{"N":"#,
        ValueHeader::B(_) => br#"{"B":"#,
        ValueHeader::Bool(true) => br#"{"BOOL":true"#,
        ValueHeader::Bool(false) => br#"{"BOOL":false"#,
        ValueHeader::Null => br#"{"NULL":true"#,
        ValueHeader::L(_) => br#"{"L":"#,
        ValueHeader::M(_) => br#"{"M":"#,
        ValueHeader::Ss(_) => br#"{"SS":"#,
        ValueHeader::Ns(_) => br#"{"NS":"#,
        ValueHeader::Bs(_) => br#"{"BS":"#,
    });
    let number = |out: &mut Vec<u8>, number: Number| {
        out.push(b'"');
        number.write(out);
        out.push(b'"');
        Some(())
    };
    let binary = |out: &mut Vec<u8>, bytes| text(out, BASE64.encode(bytes).as_bytes());
    match head {
        ValueHeader::S(bytes) => text(out, bytes),
        ValueHeader::N(n) => number(out, n),
        ValueHeader::B(bytes) => binary(out, bytes),
        ValueHeader::Bool(_) | ValueHeader::Null => Some(()),
        ValueHeader::L(count) => each(out, *b"[]", count, |out| value(out, input, depth + 1)),
        ValueHeader::M(count) => entries(out, input, count, depth + 1),
        ValueHeader::Ss(count) => each(out, *b"[]", count, |out| text(out, input.bytes()?)),
        ValueHeader::Ns(count) => each(out, *b"[]", count, |out| number(out, input.decimal()?)),
        ValueHeader::Bs(count) => each(out, *b"[]", count, |out| binary(out, input.bytes()?)),
    }?;
    out.push(b'}');
    Some(())
}

fn text(out: &mut Vec<u8>, text: &[u8]) -> Option<()> {
    // No early end: so the compiler looks at many bytes at once.
    let is_special = |any, byte: &u8| any | (*byte < 0x20) | (*byte == b'"') | (*byte == b'\\');
    if text.iter().fold(false, is_special) {
        return serde_json::to_writer(out, std::str::from_utf8(text).ok()?).ok();
    }
    out.push(b'"');
    out.extend_from_slice(text);
    out.push(b'"');
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::item;
    use serde_json::{Value as Json, json};

    #[test]
    fn all_types_are_written_as_they_were_read() {
        let items = json!([
            {},
            {"a\"": {"S": "é\\\n\u{7f}"}, "b": {"N": "-12.5"}, "c": {"B": "AP8="}, "d": {"N": "0.00100"}},
            {"e": {"BOOL": false}, "f": {"BOOL": true}, "g": {"NULL": true}, "h": {"N": "1200"}},
            {"i": {"L": [{"S": ""}, {"M": {"j": {"L": []}, "k": {"M": {}}}}]}},
            {"l": {"SS": ["a", "b"]}, "m": {"NS": ["1", "20"]}, "n": {"BS": ["", "AA=="]}},
        ]);
        let read = items
            .as_array()
            .unwrap()
            .iter()
            .map(|json| item(json).unwrap());
        let mut out = Vec::new();
        write(&mut out, &read.collect::<Vec<_>>().iter().collect()).unwrap();
        let mut expected = items.clone();
        expected[1]["d"]["N"] = "0.001".into();
        assert_eq!(serde_json::from_slice::<Json>(&out).unwrap(), expected);
    }
}
