//! `JSON.SET … FPHA`: arrays of numbers get the precision of a smaller type of float.
//!
//! Redis stores such arrays in that type. Here they stay text, with the fewest digits that name each rounded number.

use super::Json;
use super::work_limit::JsonWorkBudget;
use crate::error::CommandError;
use crate::types::data_type::TypeResult;

/// The [work](JsonWorkBudget) of finding the digits of one number.
const NUMBER_UNITS: usize = 48;

/// A binary type of float, as in IEEE 754.
#[derive(Clone, Copy)]
pub(super) struct FloatPrecision {
    /// As errors show it.
    name: &'static str,
    fraction_bits: i32,
    exponent_max: i32,
}

impl FloatPrecision {
    pub fn parse(typed: &[u8]) -> TypeResult<FloatPrecision> {
        let (name, fraction_bits, exponent_max) = match &typed.to_ascii_lowercase()[..] {
            b"fp16" => ("F16", 10, 15),
            b"bf16" => ("BF16", 7, 127),
            b"fp32" => ("F32", 23, 127),
            b"fp64" => ("F64", 52, 1023),
            _ => return Err(CommandError::Of("ERR invalid FPHA type")),
        };
        Ok(FloatPrecision {
            name,
            fraction_bits,
            exponent_max,
        })
    }

    /// Rounds the elements of an array, if all are numbers. The error has no code.
    pub fn round_all(self, work: &JsonWorkBudget, elements: &mut [Json]) -> Result<(), String> {
        if !elements.iter().all(Json::is_number) {
            return Ok(());
        }
        for element in elements {
            work.charge(NUMBER_UNITS).map_err(|it| it.to_string())?;
            let number = element.as_f64().and_then(|it| self.shortest(it));
            let number = number.ok_or_else(|| format!("value out of range for {}", self.name))?;
            *element = number.into();
        }
        Ok(())
    }

    fn shortest(self, number: f64) -> Option<f64> {
        if self.fraction_bits + 1 == f64::MANTISSA_DIGITS as i32 {
            return Some(number);
        }
        let rounded = self.round(number)?;
        let mut shorter = (0..9).filter_map(|digits| format!("{rounded:.digits$e}").parse().ok());
        shorter.find(|it| self.round(*it) == Some(rounded))
    }

    /// The nearest number of this type; `None` if that is infinite.
    fn round(self, number: f64) -> Option<f64> {
        let power = |exponent: i32| f64::from_bits(((exponent + 1023) as u64) << 52);
        let exponent = (number.abs().to_bits() >> 52) as i32 - 1023;
        let last_bit = power(exponent.max(1 - self.exponent_max) - self.fraction_bits);
        let rounded = (number / last_bit).round_ties_even() * last_bit;
        (rounded.abs() < power(self.exponent_max + 1)).then_some(rounded)
    }
}
