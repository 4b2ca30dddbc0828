//! Amounts of resources.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{AMOUNT_MAX, CapacityError, RESOURCES_MAX, check_name};

/// The amount of each resource, such as `memory_mb` and `cpus`. A missing resource counts as 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(transparent)]
pub struct Amounts(BTreeMap<String, u64>);

impl Amounts {
    /// Checks that the names are valid and no amount is too large.
    pub fn check(&self) -> Result<(), CapacityError> {
        if self.0.is_empty() || self.0.len() > RESOURCES_MAX {
            return Err(CapacityError::Resources);
        }
        for (resource, amount) in &self.0 {
            check_name("a resource", resource)?;
            if *amount > AMOUNT_MAX {
                return Err(CapacityError::TooMuch(resource.clone()));
            }
        }
        Ok(())
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    fn of<const N: usize>(amounts: [(&str, u64); N]) -> Amounts {
        amounts.into_iter().collect()
    }

    #[test]
    fn a_missing_resource_counts_as_zero_and_no_amount_is_negative() {
        let (a, b) = (of([("cpus", 2), ("memory_mb", 10)]), of([("memory_mb", 4), ("gpus", 1)]));
        assert_eq!(a.plus(&b), of([("cpus", 2), ("gpus", 1), ("memory_mb", 14)]));
        assert_eq!(a.minus(&b), of([("cpus", 2), ("memory_mb", 6)]));
        assert_eq!(a.minus(&a), Amounts::default());
        assert_eq!((b.beyond(&a), a.beyond(&a)), (Some("gpus"), None));
        assert_eq!([&a, &b].into_iter().sum::<Amounts>(), a.plus(&b));
    }

    #[test]
    fn invalid_amounts_are_refused() {
        assert_eq!(of([]).check(), Err(CapacityError::Resources));
        assert_eq!(of([("memory_mb", AMOUNT_MAX + 1)]).check(), Err(CapacityError::TooMuch("memory_mb".into())));
        assert!(of([("", 1)]).check().is_err() && of([("cpus", 0)]).check().is_ok());
        assert!((0..9).map(|n| (n.to_string(), 1)).collect::<Amounts>().check().is_err());
    }
}
