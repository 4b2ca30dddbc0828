//! A table of figures, each beside its target.

use serde::Serialize;

use crate::measurement::Target;
use crate::page::Page;
use crate::plot::short;

#[derive(Debug, Serialize)]
pub struct Row {
    pub operation: &'static str,
    pub value: Option<f64>,
    pub unit: &'static str,
    pub target: String,
    /// `None` if the figure was not measured.
    #[serde(rename = "met")]
    pub is_reached: Option<bool>,
}

pub fn row(operation: &'static str, value: Option<f64>, unit: &'static str, target: Target) -> Row {
    let (target, is_reached) = match target {
        Target::AtMost(limit) => (format!("≤ {} {unit}", short(limit)), value.map(|value| value <= limit)),
        Target::AtLeast(limit) => (format!("≥ {} {unit}", short(limit)), value.map(|value| value >= limit)),
    };
    Row { operation, value, unit, target, is_reached }
}

pub fn write(page: &mut Page, rows: &[Row]) {
    let cells = |it: &Row| {
        let figure = it.value.map_or("not measured".to_owned(), |value| format!("{} {}", short(value), it.unit));
        let verdict = it.is_reached.map_or("unknown", |is_reached| if is_reached { "met" } else { "missed" });
        vec![it.operation.to_owned(), figure, it.target.clone(), verdict.to_owned()]
    };
    page.table(&["operation", "figure", "target", "result"], &rows.iter().map(cells).collect::<Vec<_>>());
}
