//! Amounts of resources, and their placements.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The amount of each resource, such as `memory_mb` and `cpus`. A missing resource counts as 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(transparent)]
pub struct Amounts(BTreeMap<String, u64>);

impl Amounts {
    /// The amount of a resource, or 0.
    pub fn get(&self, resource: &str) -> u64 {
        self.0.get(resource).copied().unwrap_or(0)
    }

    /// True if the resource is listed.
    pub fn has(&self, resource: &str) -> bool {
        self.0.contains_key(resource)
    }

    /// The resources and their amounts, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(resource, amount)| (resource.as_str(), *amount))
    }

    /// True if no amount is above 0.
    pub fn is_nothing(&self) -> bool {
        self.0.values().all(|amount| *amount == 0)
    }

    /// The sum for each resource.
    pub fn plus(&self, other: &Self) -> Self {
        let mut sum = self.clone();
        for (resource, amount) in other.iter() {
            let into = sum.0.entry(resource.to_owned()).or_default();
            *into = into.saturating_add(amount);
        }
        sum.without_zeros()
    }

    /// Subtracts `other`. No amount goes below zero.
    pub fn minus(&self, other: &Self) -> Self {
        let left = self.iter().map(|(resource, amount)| (resource, amount.saturating_sub(other.get(resource))));
        left.collect::<Self>().without_zeros()
    }

    /// The first resource for which `self` exceeds `most`.
    pub fn beyond(&self, most: &Self) -> Option<&str> {
        self.iter().find(|(resource, amount)| *amount > most.get(resource)).map(|(resource, _)| resource)
    }

    /// True if no amount exceeds its counterpart in `most`.
    pub fn fits(&self, most: &Self) -> bool {
        self.beyond(most).is_none()
    }

    fn without_zeros(mut self) -> Self {
        self.0.retain(|_, amount| *amount > 0);
        self
    }
}

impl<R: Into<String>> FromIterator<(R, u64)> for Amounts {
    fn from_iter<I: IntoIterator<Item = (R, u64)>>(amounts: I) -> Self {
        Self(amounts.into_iter().map(|(resource, amount)| (resource.into(), amount)).collect())
    }
}

impl<'a> std::iter::Sum<&'a Self> for Amounts {
    fn sum<I: Iterator<Item = &'a Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, amounts| sum.plus(amounts))
    }
}

/// A thing on a worker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Placement")]
pub struct Placed {
    /// The name of what was placed, such as a VM.
    pub thing: String,
    /// How much the thing uses of each resource.
    pub amounts: Amounts,
    /// The replica that placed it.
    pub by: String,
    /// The number of the placement among those of its replica.
    #[serde(skip)]
    pub n: u64,
    /// True if the start of a VM has made the placement, which then ends with that run.
    #[serde(skip)]
    pub for_run: bool,
    /// True if the replica that placed the thing is gone. In that case, only a quorum can release the thing.
    pub settled: bool,
}

/// The result of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Release")]
#[serde(rename_all = "lowercase")]
pub enum Released {
    /// Nothing with this name was placed on the worker.
    Nothing,
    /// The reserved capacity is free again.
    Freed,
    /// The reserved capacity becomes free later. First, the node that placed the thing must learn of the release, or a
    /// quorum must agree.
    Asked,
}

/// The result of taking back the right of a dead replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Reclaimed {
    /// The things that the replica had placed. They stay until they are released.
    pub settled: Vec<String>,
    /// The amounts that other replicas can now get.
    pub freed: Amounts,
}
