//! The checksum of payloads: CRC-64 with the polynomial of W. Jones, bits in reflected order, without inversions.

const POLYNOMIAL: u64 = 0x95AC_9329_AC4B_C9B5;

/// What each value of a byte adds.
static TABLE: [u64; 256] = table();

const fn table() -> [u64; 256] {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut sum = byte as u64;
        let mut bit = 0;
        while bit < 8 {
            sum = (sum >> 1) ^ (POLYNOMIAL * (sum & 1));
            bit += 1;
        }
        table[byte] = sum;
        byte += 1;
    }
    table
}

pub(super) fn of(bytes: &[u8]) -> u64 {
    extend(0, bytes)
}

/// The checksum of some bytes whose checksum is `sum`, followed by `bytes`.
pub(super) fn extend(sum: u64, bytes: &[u8]) -> u64 {
    let add = |sum: u64, byte: &u8| TABLE[usize::from(sum as u8 ^ byte)] ^ (sum >> 8);
    bytes.iter().fold(sum, add)
}

#[cfg(test)]
mod tests {
    /// The check value that catalogues of checksums give.
    #[test]
    fn the_checksum_is_the_documented_one() {
        assert_eq!(super::of(b"123456789"), 0xE9C6_D914_C4B8_D9CA);
    }
}
