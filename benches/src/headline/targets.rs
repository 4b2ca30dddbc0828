//! A table of figures, each beside its target.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::measurement::Target;
use crate::page::Page;
use crate::plot::short;

#[derive(Debug, Serialize)]
pub struct TargetRow {
    pub operation: &'static str,
    pub value: Option<f64>,
    /// The same figure in other cases, by the description of the case. The target is not for these.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub beside: BTreeMap<&'static str, f64>,
    pub unit: &'static str,
    pub target: String,
    /// `None` if the figure was not measured.
    #[serde(rename = "met")]
    pub is_reached: Option<bool>,
}

impl TargetRow {
    pub fn beside(mut self, case: &'static str, value: Option<f64>) -> Self {
        self.beside.extend(value.map(|value| (case, value)));
        self
    }
}

pub fn row(operation: &'static str, value: Option<f64>, unit: &'static str, target: Target) -> TargetRow {
    let (target, is_reached) = match target {
        Target::AtMost(limit) => (format!("≤ {} {unit}", short(limit)), value.map(|value| value <= limit)),
        Target::AtLeast(limit) => (format!("≥ {} {unit}", short(limit)), value.map(|value| value >= limit)),
    };
    TargetRow { operation, value, beside: BTreeMap::new(), unit, target, is_reached }
}

/// A row for a figure with random ids, and one with ascending ids. The target is for the first.
pub fn row_by_ids(operation: &'static str, values: [Option<f64>; 2], unit: &'static str, target: Target) -> TargetRow {
    row(operation, values[0], unit, target).beside("with ascending ids", values[1])
}

pub fn write(page: &mut Page, rows: &[TargetRow]) {
    let cells = |it: &TargetRow| {
        let shown = |value: f64| format!("{} {}", short(value), it.unit);
        let figure = it.value.map_or("not measured".to_owned(), shown);
        let beside = Vec::from_iter(it.beside.iter().map(|(case, value)| format!("{} {case}", shown(*value))));
        let verdict = it.is_reached.map_or("unknown", |is_reached| if is_reached { "met" } else { "missed" });
        vec![it.operation.to_owned(), figure, it.target.clone(), verdict.to_owned(), beside.join("; ")]
    };
    page.table(
        &["operation", "figure", "target", "result", "for comparison"],
        &rows.iter().map(cells).collect::<Vec<_>>(),
    );
}
