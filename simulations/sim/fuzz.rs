//! The entry point for the fuzzer in `tests/fuzz/`.

/// Reads a scenario file.
pub fn scenario(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Ok(scenario) = crate::Scenario::parse(text)
        && scenario.cluster.nodes <= 64
        && scenario.healed_ms() < 60_000
    {
        crate::Plan::new(&scenario, 1);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    #[test]
    fn corpus_inputs_and_their_mutations_cause_no_panic() {
        let corpus = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fuzz/corpus/scenario")).unwrap();
        for seed in corpus.map(|file| fs::read(file.unwrap().path()).unwrap()) {
            super::scenario(&seed);
            folkmoot_core::fuzz::mutate(&seed, super::scenario);
        }
    }
}
