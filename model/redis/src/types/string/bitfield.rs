//! `BITFIELD`, `BITFIELD_RO`: integers of 1 to 64 bits at any place in a string.
//!
//! Sums are computed in 128 bits, where nothing overflows, and then fitted into the field.

use super::bitmap::parse_offset;
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::strings::StringEdit;
use crate::number::{integer, parse_int};
use crate::reply::ReplyWriter;
use bytes::Bytes;

/// The treatment of a number that does not fit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BitfieldOverflow {
    Wrap,
    Saturate,
    Fail,
}

/// The type of a field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct BitfieldType {
    signed: bool,
    bits: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BitfieldAction {
    Get,
    Set(i64),
    Increase(i64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct BitfieldSubcommand {
    width: BitfieldType,
    offset: u64,
    action: BitfieldAction,
    overflow: BitfieldOverflow,
}

impl BitfieldType {
    fn parse(text: &[u8]) -> CommandResult<BitfieldType> {
        let width = match text {
            [b'i', bits @ ..] => parse_int(bits).map(|bits| (true, bits, 64)),
            [b'u', bits @ ..] => parse_int(bits).map(|bits| (false, bits, 63)),
            _ => None,
        };
        match width {
            Some((signed, bits, max)) if (1..=max).contains(&bits) => Ok(BitfieldType {
                signed,
                bits: bits as u32,
            }),
            _ => Err(CommandError::Of(
                "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not \
                 supported but i64 is.",
            )),
        }
    }

    fn bounds(self) -> (i128, i128) {
        if self.signed {
            (-(1 << (self.bits - 1)), (1 << (self.bits - 1)) - 1)
        } else {
            (0, (1 << self.bits) - 1)
        }
    }

    /// The number that these bits stand for.
    fn read(self, raw: u64) -> i128 {
        let sign = 1u64 << (self.bits - 1);
        if self.signed && raw & sign != 0 {
            i128::from(raw) - (1 << self.bits)
        } else {
            i128::from(raw)
        }
    }

    /// Makes a number fit into the field. `None` if it does not fit and the overflow is to fail.
    fn fit(self, number: i128, overflow: BitfieldOverflow) -> Option<i128> {
        let (min, max) = self.bounds();
        if (min..=max).contains(&number) {
            return Some(number);
        }
        match overflow {
            BitfieldOverflow::Fail => None,
            BitfieldOverflow::Saturate => Some(number.clamp(min, max)),
            BitfieldOverflow::Wrap => {
                let mask = (1i128 << self.bits) - 1;
                Some(self.read((number & mask) as u64))
            }
        }
    }
}

fn parse(call: &CommandCall) -> CommandResult<Vec<BitfieldSubcommand>> {
    let mut subcommands = Vec::new();
    let mut overflow = BitfieldOverflow::Wrap;
    let mut rest = &call.args[2..];
    while let [name, arguments @ ..] = rest {
        let taken = match &name.to_ascii_lowercase()[..] {
            b"overflow" if !arguments.is_empty() => {
                overflow = match &arguments[0].to_ascii_lowercase()[..] {
                    b"wrap" => BitfieldOverflow::Wrap,
                    b"sat" => BitfieldOverflow::Saturate,
                    b"fail" => BitfieldOverflow::Fail,
                    _ => return Err(CommandError::Of("ERR Invalid OVERFLOW type specified")),
                };
                rest = &arguments[1..];
                continue;
            }
            b"get" if arguments.len() >= 2 => 2,
            b"set" | b"incrby" if arguments.len() >= 3 => 3,
            _ => return Err(CommandError::Syntax),
        };
        let width = BitfieldType::parse(&arguments[0])?;
        let offset = match &arguments[1][..] {
            [b'#', index @ ..] => parse_offset(index, i64::from(width.bits))?,
            offset => parse_offset(offset, 1)?,
        };
        let action = match name[0].to_ascii_lowercase() {
            b'g' => BitfieldAction::Get,
            b's' => BitfieldAction::Set(integer(&arguments[2])?),
            _ => BitfieldAction::Increase(integer(&arguments[2])?),
        };
        subcommands.push(BitfieldSubcommand {
            width,
            offset,
            action,
            overflow,
        });
        rest = &arguments[taken..];
    }
    Ok(subcommands)
}

/// The most bytes that a field touches.
const WINDOW: usize = 9;

/// The bits from `offset` on.
fn get_bits(bytes: &[u8], offset: u64, bits: u32) -> u64 {
    (offset..offset + u64::from(bits)).fold(0, |raw, at| {
        let byte = bytes[(at >> 3) as usize];
        raw << 1 | u64::from(byte >> (7 - (at & 7)) & 1)
    })
}

fn set_bits(bytes: &mut [u8], offset: u64, bits: u32, raw: u64) {
    for n in 0..u64::from(bits) {
        let (at, bit) = (offset + n, (raw >> (u64::from(bits) - 1 - n) & 1) as u8);
        let shift = 7 - (at & 7);
        let byte = &mut bytes[(at >> 3) as usize];
        *byte = *byte & !(1 << shift) | bit << shift;
    }
}

/// Whether a `BITFIELD` has nothing but `GET`.
pub(crate) fn only_gets(args: &[Bytes]) -> bool {
    let mut operations = args[2..].chunks(3);
    operations.all(|operation| operation[0].eq_ignore_ascii_case(b"get"))
}

/// `BITFIELD key [GET type offset | [OVERFLOW …] SET type offset value | INCRBY …] …`, `BITFIELD_RO key [GET type offset] …`.
pub(crate) fn bitfield(call: &mut CommandCall, readonly: bool) -> CommandResult {
    let subcommands = parse(call)?;
    let writes = |it: &&BitfieldSubcommand| it.action != BitfieldAction::Get;
    let last_bit = |it: &BitfieldSubcommand| it.offset + u64::from(it.width.bits) - 1;
    let last = subcommands.iter().filter(writes).map(last_bit).max();
    if readonly && last.is_some() {
        let error = "ERR BITFIELD_RO only supports the GET subcommand";
        return Err(CommandError::Of(error));
    }
    let key = call.key(1);
    let text = call.read_string(&key)?;
    let grows = last.is_some_and(|last| text.as_ref().is_none_or(|text| text.len() <= last >> 3));
    let mut is_changed = false;
    let length = last.map_or(0, |last| (last >> 3) + 1);
    let mut edit = StringEdit::new(&key, text, length).of_bits(call.context.cluster);
    let mut reply = ReplyWriter::new(call.protocol);
    reply.array(subcommands.len());
    for subcommand in subcommands {
        let BitfieldSubcommand { width, action, .. } = subcommand;
        let (at, offset) = (subcommand.offset >> 3, subcommand.offset & 7);
        let touched = (offset + u64::from(width.bits)).div_ceil(8) as usize;
        let bytes = &mut [0; WINDOW][..touched];
        edit.read(&*call.txn, at, bytes);
        let old = width.read(get_bits(bytes, offset, width.bits));
        let wanted = match action {
            BitfieldAction::Get => {
                reply.int(old as i64);
                continue;
            }
            // In an unsigned field, a negative number stands for the large number with the same bits.
            BitfieldAction::Set(number) if !width.signed => i128::from(number as u64),
            BitfieldAction::Set(number) => i128::from(number),
            BitfieldAction::Increase(by) => old + i128::from(by),
        };
        let Some(new) = width.fit(wanted, subcommand.overflow) else {
            reply.nil();
            continue;
        };
        is_changed |= grows || new != old;
        set_bits(bytes, offset, width.bits, new as u64);
        edit.write(&*call.txn, at, bytes);
        reply.int(match action {
            BitfieldAction::Set(_) => old as i64,
            _ => new as i64,
        });
    }
    if last.is_some() {
        edit.save(call)?;
    }
    if is_changed {
        call.notify(EventClasses::STRING, "setbit", 1);
    }
    Ok(reply.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn fields_round_trip(offset in 0u64..40, bits in 1u32..=64, raw: u64, fill: u8) {
            let raw = raw >> (64 - bits);
            let mut bytes = vec![fill; 16];
            set_bits(&mut bytes, offset, bits, raw);
            prop_assert_eq!(get_bits(&bytes, offset, bits), raw);
            // Nothing else is touched.
            let old = get_bits(&[fill; 16], offset, bits);
            set_bits(&mut bytes, offset, bits, old);
            prop_assert_eq!(bytes, vec![fill; 16]);
        }

        #[test]
        fn what_is_fitted_fits(signed: bool, bits in 1u32..=63, number: i64) {
            let width = BitfieldType { signed, bits };
            let (min, max) = width.bounds();
            for overflow in [BitfieldOverflow::Wrap, BitfieldOverflow::Saturate] {
                let fitted = width.fit(i128::from(number), overflow).unwrap();
                prop_assert!((min..=max).contains(&fitted));
            }
        }
    }
}
