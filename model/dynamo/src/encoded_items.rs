//! Items that stay in their [encoding](super::item_codec).
//!
//! To decode an item takes an allocation for each name and value. Most items of a page only pass through: from their
//! records to the reply, and from there to JSON. So they are only measured on the way.

use super::item_codec::{DecodeCursor, ValueHeader, map_of, put_length, put_map};
use super::value::Item;
use super::wire::Wire;
use rangekv_model::memory::make;

/// Items in order.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct EncodedItems {
    count: usize,
    values: usize,
    /// One map behind the other.
    maps: Vec<u8>,
}

impl EncodedItems {
    /// The number of items.
    pub fn len(&self) -> usize {
        self.count
    }

    /// Whether there is no item.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The sum of [`item_values`](super::value::item_values).
    pub fn values(&self) -> usize {
        self.values
    }

    /// Reads the items, each as a map.
    pub fn input(&self) -> DecodeCursor<'_> {
        DecodeCursor(&self.maps)
    }

    /// All items; `None` if a text in them is not UTF-8.
    pub fn decode(&self) -> Option<Vec<Item>> {
        let mut input = self.input();
        (0..self.count).map(|_| input.map(0)).collect()
    }

    /// Adds an item.
    pub fn push(&mut self, item: &Item) {
        put_map(&mut self.maps, item);
        self.count += 1;
        self.values += super::value::item_values(item);
    }

    /// Adds the item of a record. Returns its [size](super::value::item_size); `None` if the record is damaged.
    pub fn push_record(&mut self, record: &[u8]) -> Option<usize> {
        let (size, values) = measure(record)?;
        // The vector may have to move.
        make(2 * record.len());
        self.maps.extend_from_slice(map_of(record)?);
        self.count += 1;
        self.values += values;
        Some(size)
    }

    /// Adds the items of `other`.
    pub fn append(&mut self, other: EncodedItems) {
        if self.is_empty() {
            *self = other;
            return;
        }
        self.maps.extend_from_slice(&other.maps);
        self.count += other.count;
        self.values += other.values;
    }
}

impl Wire for EncodedItems {
    fn put(&self, out: &mut Vec<u8>) {
        put_length(out, self.count as u128);
        // A few numbers and keys follow.
        out.reserve(self.maps.len() + 256);
        out.extend_from_slice(&self.maps);
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<Self> {
        let count = input.count()?;
        let (all, mut values) = (input.0, 0);
        for _ in 0..count {
            let attributes = input.count()?;
            pass_entries(input, attributes, 0, &mut values)?;
        }
        Some(EncodedItems {
            count,
            values,
            maps: all[..all.len() - input.0.len()].to_vec(),
        })
    }
}

impl<'a> FromIterator<&'a Item> for EncodedItems {
    fn from_iter<I: IntoIterator<Item = &'a Item>>(items: I) -> Self {
        let mut all = EncodedItems::default();
        items.into_iter().for_each(|item| all.push(item));
        all
    }
}

/// The [size](super::value::item_size) of a record's item, and its number of values; `None` if the record is damaged.
pub fn measure(record: &[u8]) -> Option<(usize, usize)> {
    let (mut input, mut values) = (DecodeCursor(map_of(record)?), 0);
    let attributes = input.count()?;
    let size = pass_entries(&mut input, attributes, 0, &mut values)?;
    input.0.is_empty().then_some((size, values))
}

/// Passes names and values. Returns the sum of their sizes, and counts the values.
pub(super) fn pass_entries(
    input: &mut DecodeCursor<'_>,
    count: usize,
    depth: usize,
    values: &mut usize,
) -> Option<usize> {
    sum(count, || {
        Some(input.bytes()?.len() + pass_value(input, depth, values)?)
    })
}

/// Returns what [`DynamoValue::size`](super::value::DynamoValue::size) would.
pub(super) fn pass_value(
    input: &mut DecodeCursor<'_>,
    depth: usize,
    values: &mut usize,
) -> Option<usize> {
    *values += 1;
    Some(match input.head(depth)? {
        ValueHeader::S(bytes) | ValueHeader::B(bytes) => bytes.len(),
        ValueHeader::N(number) => number.size(),
        ValueHeader::Bool(_) | ValueHeader::Null => 1,
        ValueHeader::L(count) => 3 + count + sum(count, || pass_value(input, depth + 1, values))?,
        ValueHeader::M(count) => 3 + count + pass_entries(input, count, depth + 1, values)?,
        ValueHeader::Ss(count) | ValueHeader::Bs(count) => {
            *values += count;
            sum(count, || Some(input.bytes()?.len()))?
        }
        ValueHeader::Ns(count) => {
            *values += count;
            sum(count, || Some(input.decimal()?.size()))?
        }
    })
}

fn sum(count: usize, mut next: impl FnMut() -> Option<usize>) -> Option<usize> {
    (0..count).try_fold(0, |sum, _| Some(sum + next()?))
}

#[cfg(test)]
mod tests {
    use super::super::item_codec::{encode_item, tests::items};
    use super::super::value::{item_size, item_values};
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn records_measure_what_their_items_do(items in prop::collection::vec(items(), 0..4)) {
            let mut all = EncodedItems::default();
            for item in &items {
                prop_assert_eq!(all.push_record(&encode_item(item)), Some(item_size(item)));
            }
            prop_assert_eq!(all.values(), items.iter().map(item_values).sum::<usize>());
            prop_assert_eq!(&all, &items.iter().collect::<EncodedItems>());
            prop_assert_eq!(all.decode(), Some(items));
        }

        #[test]
        fn a_record_that_is_cut_short_is_damaged(item in items(), at in any::<prop::sample::Index>()) {
            let record = encode_item(&item);
            prop_assert_eq!(measure(&record[..at.index(record.len())]), None);
        }
    }
}
