//! A table of figures, each beside its target.

use serde::Serialize;

use crate::measurement::Target;
use crate::page::Page;
use crate::plot::short;

#[derive(Debug, Serialize)]
pub struct TargetRow {
    pub operation: &'static str,
    pub value: Option<f64>,
    /// The same figure with ascending ids, as versions up to 0.3 measured it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub with_ascending_ids: Option<f64>,
    pub unit: &'static str,
    pub target: String,
    /// `None` if the figure was not measured.
    #[serde(rename = "met")]
    pub is_reached: Option<bool>,
}

pub fn row(operation: &'static str, value: Option<f64>, unit: &'static str, target: Target) -> TargetRow {
    let (target, is_reached) = match target {
        Target::AtMost(limit) => (format!("≤ {} {unit}", short(limit)), value.map(|value| value <= limit)),
        Target::AtLeast(limit) => (format!("≥ {} {unit}", short(limit)), value.map(|value| value >= limit)),
    };
    TargetRow { operation, value, with_ascending_ids: None, unit, target, is_reached }
}

/// A row for a figure with random ids, and one with ascending ids. The target is for the first.
pub fn row_by_ids(operation: &'static str, values: [Option<f64>; 2], unit: &'static str, target: Target) -> TargetRow {
    TargetRow { with_ascending_ids: values[1], ..row(operation, values[0], unit, target) }
}

pub fn write(page: &mut Page, rows: &[TargetRow]) {
    let cells = |it: &TargetRow| {
        let shown = |value: f64| format!("{} {}", short(value), it.unit);
        let figure = it.value.map_or("not measured".to_owned(), shown);
        let old = it.with_ascending_ids.map(shown);
        let verdict = it.is_reached.map_or("unknown", |is_reached| if is_reached { "met" } else { "missed" });
        vec![it.operation.to_owned(), figure, it.target.clone(), verdict.to_owned(), old.unwrap_or_default()]
    };
    page.table(
        &["operation", "figure", "target", "result", "with ascending ids"],
        &rows.iter().map(cells).collect::<Vec<_>>(),
    );
}
