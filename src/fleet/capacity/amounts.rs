//! Validates the amounts of resources in a limit or a reservation, such as `memory_mb=512`.

pub use folkmoot_base::capacity::Amounts;

use super::{AMOUNT_MAX, CapacityError, RESOURCES_MAX, check_name};

/// Checks that the names are valid and no amount is too large.
pub fn check_amounts(amounts: &Amounts) -> Result<(), CapacityError> {
    if !(1..=RESOURCES_MAX).contains(&amounts.iter().count()) {
        return Err(CapacityError::Resources);
    }
    for (resource, amount) in amounts.iter() {
        check_name("a resource", resource)?;
        if amount > AMOUNT_MAX {
            return Err(CapacityError::TooMuch(resource.to_owned()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of<const N: usize>(amounts: [(&str, u64); N]) -> Amounts {
        amounts.into_iter().collect()
    }

    #[test]
    fn a_missing_resource_counts_as_zero_and_no_amount_is_negative() {
        let a = of([("cpus", 2), ("memory_mb", 10)]);
        let b = of([("memory_mb", 4), ("gpus", 1)]);
        assert_eq!(a.plus(&b), of([("cpus", 2), ("gpus", 1), ("memory_mb", 14)]));
        assert_eq!(a.minus(&b), of([("cpus", 2), ("memory_mb", 6)]));
        assert_eq!(a.minus(&a), Amounts::default());
        assert_eq!((b.beyond(&a), a.beyond(&a)), (Some("gpus"), None));
        assert_eq!([&a, &b].into_iter().sum::<Amounts>(), a.plus(&b));
    }

    #[test]
    fn invalid_amounts_are_refused() {
        assert_eq!(check_amounts(&of([])), Err(CapacityError::Resources));
        assert_eq!(
            check_amounts(&of([("memory_mb", AMOUNT_MAX + 1)])),
            Err(CapacityError::TooMuch("memory_mb".into()))
        );
        assert!(check_amounts(&of([("", 1)])).is_err() && check_amounts(&of([("cpus", 0)])).is_ok());
        assert!(check_amounts(&(0..9).map(|n| (n.to_string(), 1)).collect()).is_err());
    }
}
