//! Checks that these collections behave like the standard ones.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use proptest::prelude::*;

use super::{OrderedMap, OrderedSet};

#[derive(Clone, Debug)]
enum Action {
    Insert(u16),
    /// Inserts many consecutive keys, starting at the given key.
    Fill(u16),
    Remove(u16),
    PopFirst,
    Update(u16),
    Retain(u16),
}

fn action() -> impl Strategy<Value = Action> {
    prop_oneof![
        8 => (0..2_000u16).prop_map(Action::Insert),
        2 => (0..2_000u16).prop_map(Action::Fill),
        8 => (0..2_000u16).prop_map(Action::Remove),
        1 => Just(Action::PopFirst),
        2 => (0..2_000u16).prop_map(Action::Update),
        1 => (2..5u16).prop_map(Action::Retain),
    ]
}

proptest! {
    #[test]
    fn a_map_does_what_the_standard_one_does(actions in prop::collection::vec(action(), 0..60), ends in any::<[u16; 2]>()) {
        let (mut map, mut model) = (OrderedMap::new(), BTreeMap::new());
        for (n, action) in actions.into_iter().enumerate() {
            match action {
                Action::Insert(key) => prop_assert_eq!(map.insert(key, n), model.insert(key, n)),
                Action::Fill(key) => {
                    map.extend((key..key + 300).map(|key| (key, n)));
                    model.extend((key..key + 300).map(|key| (key, n)));
                }
                Action::Remove(key) => prop_assert_eq!(map.remove(&key), model.remove(&key)),
                Action::PopFirst => prop_assert_eq!(map.pop_first(), model.pop_first()),
                Action::Update(key) => {
                    *map.entry(key).or_default() += 2;
                    *model.entry(key).or_default() += 2;
                }
                Action::Retain(every) => {
                    map.retain(|key, _| key % every == 0);
                    model.retain(|key, _| key % every == 0);
                }
            }
            prop_assert_eq!(map.len(), model.len());
            prop_assert_eq!(map.iter().len(), model.len());
        }
        prop_assert!(map.iter().eq(model.iter()));
        prop_assert!(map.iter().rev().eq(model.iter().rev()));
        prop_assert!(map.iter_mut().eq(model.iter_mut()));
        prop_assert!((0..2_300).all(|key| map.get(&key) == model.get(&key)));

        let (from, to) = (ends[0] % 2_300, ends[1] % 2_300);
        let (from, to) = (from.min(to), from.max(to));
        let mut bounds = vec![
            (Bound::Included(from), Bound::Included(to)),
            (Bound::Included(from), Bound::Excluded(to)),
            (Bound::Excluded(from), Bound::Included(to)),
            (Bound::Unbounded, Bound::Excluded(to)),
            (Bound::Excluded(from), Bound::Unbounded),
        ];
        if from < to {
            bounds.push((Bound::Excluded(from), Bound::Excluded(to)));
        }
        for range in bounds {
            prop_assert!(map.range(range).eq(model.range(range)), "{range:?}");
            prop_assert!(map.range(range).rev().eq(model.range(range).rev()), "{range:?}");
            prop_assert!(map.range_mut(range).eq(model.range_mut(range)), "{range:?}");
        }

        let json = serde_json::to_string(&map).unwrap();
        prop_assert_eq!(&json, &serde_json::to_string(&model).unwrap());
        prop_assert_eq!(&serde_json::from_str::<OrderedMap<u16, usize>>(&json).unwrap(), &map);
        prop_assert!(map.into_iter().eq(model));
    }

    #[test]
    fn a_set_does_what_the_standard_one_does(a in prop::collection::vec(0..40u8, 0..30), b in prop::collection::vec(0..40u8, 0..30)) {
        let sets = (OrderedSet::from_iter(a.clone()), OrderedSet::from_iter(b.clone()));
        let models = (BTreeSet::from_iter(a), BTreeSet::from_iter(b));
        prop_assert!(sets.0.iter().eq(&models.0));
        prop_assert!(sets.0.union(&sets.1).eq(models.0.union(&models.1)));
        prop_assert!(sets.0.difference(&sets.1).eq(models.0.difference(&models.1)));
        prop_assert!(sets.0.intersection(&sets.1).eq(models.0.intersection(&models.1)));
        prop_assert_eq!(sets.0.is_subset(&sets.1), models.0.is_subset(&models.1));
        prop_assert_eq!(sets.0.cmp(&sets.1), models.0.cmp(&models.1));
        prop_assert_eq!(serde_json::to_string(&sets.0).unwrap(), serde_json::to_string(&models.0).unwrap());
    }
}

#[test]
fn chunks_that_lose_most_entries_are_joined() {
    let mut map: OrderedMap<u64, u64> = (0..100_000).map(|n| (n, n)).collect();
    let full = map.chunks();
    (0..100_000).filter(|n| n % 100 != 0).for_each(|n| assert_eq!(map.remove(&n), Some(n)));
    assert!(map.chunks() * 20 < full, "{} of {full} chunks are left", map.chunks());
}
