//! The bound on what one command may compute.
//!
//! A short path can ask for any amount of work. So each loop here is [charged](JsonWorkBudget::charge) before it runs. The charges are
//! steps of the evaluation, so a slow command leaves the worker. Their sum has a limit, so it ends elsewhere, too.

use crate::error::CommandError;
use crate::types::data_type::TypeResult;
use rangekv_model::eval::Txn;
use rangekv_model::meter;
use std::cell::Cell;

/// A unit is about 30 ns: a visit of one value, or so many bytes of text.
pub(super) const BYTES_PER_UNIT: usize = 16;
const UNITS_PER_STEP: usize = 16;
const UNITS_MAX: usize = 1 << 27;

pub(super) const TOO_MUCH: CommandError =
    CommandError::Of("ERR the command would visit too many JSON values");

/// Hides the lifetime of a [`Txn`].
trait StepCounter {
    fn take(&self, steps: u64);
}

impl StepCounter for Txn<'_> {
    fn take(&self, steps: u64) {
        self.spend(steps);
    }
}

/// The budget for the computation of one JSON command. The default has no evaluation at hand, and charges the thread's [`meter`] instead.
#[derive(Default)]
pub(super) struct JsonWorkBudget<'a> {
    steps: Option<&'a dyn StepCounter>,
    units: Cell<usize>,
}

impl<'a> JsonWorkBudget<'a> {
    pub fn of(txn: &'a Txn<'_>) -> Self {
        JsonWorkBudget {
            steps: Some(txn),
            units: Cell::new(0),
        }
    }

    #[inline]
    pub fn charge(&self, units: usize) -> TypeResult {
        let after = self.units.get().saturating_add(units);
        let before = self.units.replace(after);
        if after > UNITS_MAX {
            return Err(TOO_MUCH);
        }
        match (after / UNITS_PER_STEP - before / UNITS_PER_STEP, self.steps) {
            (0, _) => {}
            (steps, Some(txn)) => txn.take(steps as u64),
            (steps, None) => meter::spend(steps as u64),
        }
        Ok(())
    }

    /// Charges one value that has so many bytes of text.
    #[inline]
    pub fn charge_text(&self, bytes: usize) -> TypeResult {
        self.charge(1 + bytes / BYTES_PER_UNIT)
    }
}
