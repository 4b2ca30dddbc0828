//! Random runs of a model that has too many states to check them all.

use stateright::{Expectation, Model};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Makes a random run of at most `steps` steps. Returns the last state, and true if all properties that must always
/// hold did so.
pub fn walk<M: Model>(model: &M, seed: u64, steps: usize) -> (bool, M::State)
where
    M::Action: Clone,
{
    let mut state = model.init_states().remove(0);
    for step in 0..steps {
        let mut actions = Vec::new();
        model.actions(&state, &mut actions);
        if actions.is_empty() {
            break;
        }
        let after = |at: usize| model.next_state(&state, actions[at].clone());
        let at = xxh3_64_with_seed(&step.to_le_bytes(), seed) as usize % actions.len();
        let Some(next) = (at..actions.len()).chain(0..at).find_map(after) else { break };
        state = next;
        let mut always = model.properties().into_iter().filter(|property| property.expectation == Expectation::Always);
        if always.any(|property| !(property.condition)(model, &state)) {
            return (false, state);
        }
    }
    (true, state)
}

/// The number of runs. The default is small enough for `just deep`. `FOLKMOOT_LONG=1` makes a hundred times as many.
pub fn runs() -> u64 {
    if std::env::var_os("FOLKMOOT_LONG").is_some() { 2_000_000 } else { 20_000 }
}
