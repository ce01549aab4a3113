//! Hash slots, as in Redis Cluster, and where their records begin.
//!
//! The key of every record of database 0 begins with [`TAG`] and its slot, two bytes big-endian. The placement driver cuts new
//! clusters at slots, and needs to know no more about Redis than this. For the other databases, see [`database`](crate::database).

use bytes::Bytes;

/// First byte of every Redis record.
pub const TAG: u8 = 0x20;
/// Hash slots of Redis Cluster: 0 to 16383.
pub const SLOTS: u16 = 16384;

/// Row `n` has the CRC of each byte with `n` zeros behind it. So eight bytes are looked up independently of each other.
static CRC16: [[u16; 256]; 8] = crc16_table();

const fn crc16_table() -> [[u16; 256]; 8] {
    let mut table = [[0u16; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 64 {
            crc = if crc & 0x8000 != 0 {
                (crc << 1) ^ 0x1021
            } else {
                crc << 1
            };
            // The last bit of a row's byte leaves the row's value.
            table[bit / 8][byte] = crc;
            bit += 1;
        }
        byte += 1;
    }
    table
}

fn crc16(bytes: &[u8]) -> u16 {
    let (words, rest) = bytes.as_chunks::<8>();
    let crc = words.iter().fold(0, |crc: u16, word| {
        let word = u64::from_be_bytes(*word) ^ u64::from(crc) << 48;
        let rows = CRC16.iter().zip(word.to_le_bytes());
        rows.fold(0, |crc: u16, (row, byte)| crc ^ row[usize::from(byte)])
    });
    rest.iter().fold(crc, |crc, byte| {
        (crc << 8) ^ CRC16[0][usize::from((crc >> 8) as u8 ^ byte)]
    })
}

/// The part of a user key that decides its slot: the bytes between the first `{` and the next `}`. It is
/// the whole key if there is no such pair, or nothing between (Redis Cluster specification, "Hash tags").
pub fn hash_tag(user_key: &[u8]) -> &[u8] {
    let Some(open) = memchr::memchr(b'{', user_key) else {
        return user_key;
    };
    let inside = &user_key[open + 1..];
    match memchr::memchr(b'}', inside) {
        Some(length) if length > 0 => &inside[..length],
        _ => user_key,
    }
}

/// The hash slot of a user key, below [`SLOTS`].
pub fn slot(user_key: &[u8]) -> u16 {
    crc16(hash_tag(user_key)) % SLOTS
}

/// The first possible key of a slot of database 0, where ranges are cut. `slot` is at most [`SLOTS`], whose
/// start is the exclusive end of that database.
pub fn slot_start(slot: u16) -> Bytes {
    debug_assert!(slot <= SLOTS, "slot {slot} of {SLOTS}");
    let [high, low] = slot.to_be_bytes();
    Bytes::copy_from_slice(&[TAG, high, low])
}

/// The slot in which `key` lies or, for a key outside the span of database 0, 0 before it and
/// [`SLOTS`] after it. This also holds for bounds of ranges,
/// which may be shorter than a record key.
pub fn slot_at(key: &[u8]) -> u16 {
    match key {
        [] => 0,
        [first, ..] if *first < TAG => 0,
        [first, ..] if *first > TAG => SLOTS,
        [_, high, low, ..] => u16::from_be_bytes([*high, *low]).min(SLOTS),
        [_, high] => u16::from_be_bytes([*high, 0]).min(SLOTS),
        [_] => 0,
    }
}
