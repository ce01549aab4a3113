//! The spans whose keys lie in hash order: one Redis database, one table, one index, or one generation of a stream's shards.

/// First byte of the keys of all DynamoDB tables and indexes.
pub const TABLE_TAG: u8 = 0x40;
/// First byte of the keys of all shards of DynamoDB streams.
pub const STREAM_TAG: u8 = 0x41;
