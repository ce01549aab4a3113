//! Decompression of LZF, M. Lehmann's format for short strings.
//!
//! ```text
//! 000nnnnn | n + 1 bytes                      these bytes
//! nnnooooo | o, 8 bits                        n + 2 bytes from o + 1 bytes ago; n is 1 to 6
//! 111ooooo | n, 8 bits | o, 8 bits            n + 9 bytes from o + 1 bytes ago
//! ```

/// The original of `length` bytes. `None` if the input has another length, or is damaged.
pub(super) fn decompress(mut input: &[u8], length: usize) -> Option<Vec<u8>> {
    /// Three bytes become at most so many.
    const COPIED_MAX: usize = 255 + 9;
    if length > input.len().saturating_mul(COPIED_MAX) {
        return None;
    }
    rangekv_model::memory::make(length);
    let mut output = Vec::with_capacity(length);
    while !input.is_empty() {
        step(&mut input, &mut output)?;
        if output.len() > length {
            return None;
        }
    }
    (output.len() == length).then_some(output)
}

/// The longest instruction, with its bytes.
pub(super) const INSTRUCTION_BYTES_MAX: usize = 33;

/// No copy reaches back further.
pub(super) const WINDOW_BYTES: usize = 8 << 10;

/// Carries out the first instruction of `input`. `None` if it is damaged or cut short.
#[inline]
pub(super) fn step(input: &mut &[u8], output: &mut Vec<u8>) -> Option<()> {
    let control = *input.split_off_first()?;
    let (count, high) = (usize::from(control >> 5), usize::from(control & 31));
    if count == 0 {
        output.extend_from_slice(input.split_off(..=high)?);
        return Some(());
    }
    let mut count = count + 2;
    if count == 9 {
        count += usize::from(*input.split_off_first()?);
    }
    let ago = (high << 8 | usize::from(*input.split_off_first()?)) + 1;
    let from = output.len().checked_sub(ago)?;
    // The copy may reach into itself.
    for at in from..from + count {
        output.push(output[at]);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::decompress;
    use proptest::prelude::*;

    #[test]
    fn copies_may_reach_into_themselves() {
        assert_eq!(decompress(b"\x01ab\x80\x01", 8).unwrap(), b"abababab");
        assert_eq!(decompress(b"\0a\xE0\x01\0", 11).unwrap(), b"aaaaaaaaaaa");
    }

    #[test]
    fn damage_is_found() {
        for (input, length) in [
            (&b"\x01ab\x80\x01"[..], 7),
            (b"\x01ab\x80\x01", 9),
            (b"\x01ab\x80\x02", 8),
            (b"\x02ab", 3),
            (b"\0a\xE0", 11),
            (b"\0a", usize::MAX),
        ] {
            assert_eq!(decompress(input, length), None, "{input:?}");
        }
    }

    proptest! {
        #[test]
        fn anything_is_decompressed_or_refused(input: Vec<u8>, length in 0usize..10_000) {
            if let Some(output) = decompress(&input, length) {
                prop_assert_eq!(output.len(), length);
            }
        }
    }
}
