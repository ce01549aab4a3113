//! A metric with its name, unit, help text and series: what an exporter needs to know. The store and `frontend`
//! describe all their metrics by these types.

use super::{Counter, Gauge, Histogram, Label, LabeledCounters};
use std::borrow::Cow;

/// Nanoseconds in a second.
const SECOND_NS: f64 = 1e9;

/// A metric with all its series.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricFamily {
    /// The metric's name, following Prometheus's rules: it includes the unit, and ends in `_total`
    /// for counters.
    pub name: &'static str,
    /// One sentence that explains the metric.
    pub help: &'static str,
    /// The type of the metric.
    pub kind: MetricKind,
    /// The unit of its numbers.
    pub unit: MetricUnit,
    /// If there can be more than one, each has labels.
    pub samples: Vec<MetricSample>,
}

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// A number that only grows while the process runs.
    Counter,
    /// A current value.
    Gauge,
    /// The distribution of values over ranges with fixed bounds.
    Histogram,
}

/// The unit of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricUnit {
    /// A number of things, which the name says.
    Count,
    /// Bytes; the name ends in `_bytes`.
    Bytes,
    /// Seconds; the name ends in `_seconds`.
    Seconds,
}

/// One series of a metric.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricSample {
    /// Label names and values.
    pub labels: Vec<(&'static str, Cow<'static, str>)>,
    /// The current value.
    pub value: SampleValue,
}

/// The value of a series.
#[derive(Clone, Debug, PartialEq)]
pub enum SampleValue {
    /// A whole number, for a counter or gauge.
    Whole(u64),
    /// A number with fractions, for a counter or gauge.
    Number(f64),
    /// The distribution of a histogram.
    Histogram {
        /// Upper bounds in ascending order, each with the number of values at or below it.
        at_most: Vec<(f64, u64)>,
        /// Number of all values.
        count: u64,
        /// Sum of all values.
        sum: f64,
    },
}

impl SampleValue {
    /// The values of `histogram`, which counts nanoseconds if `unit` is seconds.
    pub(super) fn of(histogram: &Histogram, unit: MetricUnit) -> Self {
        let scale = if unit == MetricUnit::Seconds {
            SECOND_NS
        } else {
            1.0
        };
        let read = histogram.read();
        let at_most = read.at_most.into_iter();
        SampleValue::Histogram {
            at_most: at_most.map(|(b, n)| (b as f64 / scale, n)).collect(),
            count: read.count,
            sum: read.sum as f64 / scale,
        }
    }
}

impl MetricFamily {
    /// A metric without series.
    pub fn new(name: &'static str, kind: MetricKind, unit: MetricUnit, help: &'static str) -> Self {
        MetricFamily {
            name,
            help,
            kind,
            unit,
            samples: Vec::new(),
        }
    }

    /// Adds a series without labels, and returns the metric.
    pub fn with(self, value: SampleValue) -> Self {
        self.with_labels([], value)
    }

    /// Adds a series with labels, and returns the metric.
    pub fn with_labels<const N: usize>(
        mut self,
        labels: [(&'static str, Cow<'static, str>); N],
        value: SampleValue,
    ) -> Self {
        self.add(labels, value);
        self
    }

    /// Adds a series with labels.
    pub fn add<const N: usize>(
        &mut self,
        labels: [(&'static str, Cow<'static, str>); N],
        value: SampleValue,
    ) {
        let labels = labels.into();
        self.samples.push(MetricSample { labels, value });
    }

    /// A counter of things.
    pub fn counter(name: &'static str, help: &'static str, number: u64) -> Self {
        MetricFamily::new(name, MetricKind::Counter, MetricUnit::Count, help)
            .with(SampleValue::Whole(number))
    }

    /// A gauge of things.
    pub fn gauge(name: &'static str, help: &'static str, number: u64) -> Self {
        MetricFamily::new(name, MetricKind::Gauge, MetricUnit::Count, help)
            .with(SampleValue::Whole(number))
    }

    /// The same metric, of bytes instead of things.
    pub fn in_bytes(mut self) -> Self {
        self.unit = MetricUnit::Bytes;
        self
    }

    /// A histogram without labels.
    pub fn histogram(
        name: &'static str,
        help: &'static str,
        unit: MetricUnit,
        histogram: &Histogram,
    ) -> Self {
        MetricFamily::new(name, MetricKind::Histogram, unit, help)
            .with(SampleValue::of(histogram, unit))
    }
}

impl Counter {
    /// The counter as a metric of things.
    pub(super) fn family(&self, name: &'static str, help: &'static str) -> MetricFamily {
        MetricFamily::counter(name, help, self.get())
    }
}

impl Gauge {
    /// The gauge as a metric of things.
    pub(super) fn family(&self, name: &'static str, help: &'static str) -> MetricFamily {
        MetricFamily::gauge(name, help, self.get())
    }
}

impl<L: Label> LabeledCounters<L> {
    /// The counters as a metric of things, with a series for each value of `label`.
    pub(super) fn family(
        &self,
        name: &'static str,
        help: &'static str,
        label: &'static str,
    ) -> MetricFamily {
        let mut family = MetricFamily::new(name, MetricKind::Counter, MetricUnit::Count, help);
        for value in L::ALL {
            let number = self.of(*value).get();
            family.add([(label, value.text().into())], SampleValue::Whole(number));
        }
        family
    }
}
