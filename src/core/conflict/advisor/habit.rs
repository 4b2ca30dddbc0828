//! Tracks which resolvers each person has recently chosen for the conflicts of each field. The share of each resolver
//! among these choices is the person's *habit*, which the advisor uses as an input to predict the next choice.

use std::collections::BTreeMap;

use crate::crdt::Resolver;

/// The number of latest choices to keep for each person and field. A new habit outweighs the old habit once more than
/// half of these choices follow it.
pub const CHOICES_MAX: usize = 20;
/// The maximum number of fields whose habits are kept. Each field takes a few hundred bytes. When the limit is reached,
/// new fields get no habit.
pub const HABIT_FIELDS_MAX: usize = 4096;
/// The maximum number of people remembered for each field. At the limit, a new person replaces the person whose last
/// decision is oldest.
pub const DECIDERS_MAX: usize = 8;

/// The resolvers that each person has recently chosen for the conflicts of each field, from which the advisor gets its
/// input `habit`. Record decisions in chronological order. To fill in the [`habit`](super::Case::habit) of a case, call
/// [`Habits::recent_shares`] *before* you record the decision on that case. In the reverse order, the habit would
/// reveal the choice that the model must predict.
#[derive(Clone, Debug, Default)]
pub struct Habits {
    by_field: BTreeMap<(String, String), Vec<Decider>>,
}

/// A person who has resolved conflicts of one field, with their latest choices.
#[derive(Clone, Debug)]
struct Decider {
    name: String,
    /// The oldest choice comes first.
    choices: Vec<Resolver>,
}

impl Habits {
    /// Notes that `decider` chose this strategy for a field.
    pub fn record(&mut self, collection: &str, field: &str, decider: &str, strategy: Resolver) {
        let place = (collection.to_owned(), field.to_owned());
        if self.by_field.len() >= HABIT_FIELDS_MAX && !self.by_field.contains_key(&place) {
            return;
        }
        let deciders = self.by_field.entry(place).or_default();
        let known = deciders.iter().position(|known| known.name == decider).map(|at| deciders.remove(at));
        let mut last = known.unwrap_or_else(|| Decider { name: decider.to_owned(), choices: Vec::new() });
        if last.choices.len() >= CHOICES_MAX {
            last.choices.remove(0);
        }
        last.choices.push(strategy);
        if deciders.len() >= DECIDERS_MAX {
            deciders.remove(0);
        }
        deciders.push(last);
    }

    /// The latest choices of the person who last decided on this field, as shares. Empty if the field has no decisions.
    pub fn recent_shares(&self, collection: &str, field: &str) -> BTreeMap<Resolver, f64> {
        let place = (collection.to_owned(), field.to_owned());
        let Some(last) = self.by_field.get(&place).and_then(|deciders| deciders.last()) else { return BTreeMap::new() };
        let mut counts = BTreeMap::<_, u32>::new();
        for choice in &last.choices {
            *counts.entry(*choice).or_default() += 1;
        }
        let all = last.choices.len() as f64;
        counts.into_iter().map(|(strategy, count)| (strategy, f64::from(count) / all)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_deciders_latest_choices_are_the_habit() {
        let mut habits = Habits::default();
        assert!(habits.recent_shares("vms", "status").is_empty());
        habits.record("vms", "status", "ann", Resolver::Max);
        habits.record("vms", "status", "ben", Resolver::Manual);
        assert_eq!(habits.recent_shares("vms", "status"), BTreeMap::from([(Resolver::Manual, 1.0)]));
        habits.record("vms", "status", "ann", Resolver::Min);
        let anns = BTreeMap::from([(Resolver::Max, 0.5), (Resolver::Min, 0.5)]);
        assert_eq!(habits.recent_shares("vms", "status"), anns);
        for _ in 0..CHOICES_MAX {
            habits.record("vms", "status", "ann", Resolver::Union);
        }
        assert_eq!(habits.recent_shares("vms", "status"), BTreeMap::from([(Resolver::Union, 1.0)]));
        assert!(habits.recent_shares("vms", "owner").is_empty());
    }

    #[test]
    fn deciders_and_fields_are_bounded() {
        let mut habits = Habits::default();
        for n in 0..HABIT_FIELDS_MAX + 10 {
            habits.record("c", &n.to_string(), "ann", Resolver::Max);
            habits.record("c", "0", &n.to_string(), Resolver::Max);
        }
        assert_eq!(habits.by_field.len(), HABIT_FIELDS_MAX);
        assert!(habits.by_field.values().all(|deciders| deciders.len() <= DECIDERS_MAX));
    }
}
