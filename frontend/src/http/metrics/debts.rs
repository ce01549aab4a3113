//! Metrics of the work that writes leave to the background (`docs/design/flow-control.md`).

use super::{MetricFamily, SampleValue, gauge};
use rangekv_node::flow_control::Debt;
use std::borrow::Cow;

/// So many debts have series.
pub(super) const SERIES_MAX: usize = 256;

pub(super) fn of(debts: &[Debt]) -> impl Iterator<Item = MetricFamily> {
    #[rustfmt::skip]
    let mut families = [
        gauge("rangekv_debt_size", "Work that writes have left to this store's background, in the unit of its kind. Absent while there is none."),
        gauge("rangekv_debt_bound", "The size of a debt beyond which the writes that cause it are delayed."),
        gauge("rangekv_debt_delay_seconds", "The least time between two small writes of one connection that a debt asks for; 0 if it delays nobody."),
    ];
    for debt in debts {
        let labels = [
            ("kind", Cow::from(debt.kind.name)),
            ("tenant", debt.tenant.to_string().into()),
            ("unit", debt.kind.unit.into()),
        ];
        let [size, bound] = [debt.reading.size, debt.reading.bound].map(SampleValue::Whole);
        let delay = SampleValue::Number(debt.delay_ns as f64 / 1e9);
        for (family, value) in families.iter_mut().zip([size, bound, delay]) {
            family.add(labels.clone(), value);
        }
    }
    families.into_iter().filter(|it| !it.samples.is_empty())
}
