//! The vectors of the benchmark, and their true neighbours. This file shares no code with the search of the node.

use std::path::Path;

use folkmoot_terminal::exit::Error;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The synthetic vectors form clusters of about this size, like texts about one topic.
const CLUSTER_LEN: usize = 200;

/// Each vector is the centre of its cluster plus noise of the same length. The same arguments give the same vectors.
pub fn clustered(count: usize, dimensions: usize) -> Vec<Vec<f32>> {
    let hash = |seed: usize, n: usize| xxh3_64_with_seed(&n.to_le_bytes(), seed as u64);
    // The sum of four uniform numbers has almost a normal distribution.
    let normal = |seed, n| hash(seed, n).to_le_bytes()[..4].iter().map(|byte| f32::from(*byte) - 127.5).sum::<f32>();
    let vector = |n: usize| {
        let cluster = hash(0, n) as usize % count.div_ceil(CLUSTER_LEN);
        (0..dimensions).map(|at| normal(1, cluster * dimensions + at) + normal(2, n * dimensions + at)).collect()
    };
    (0..count).map(vector).collect()
}

/// Reads up to `count` vectors. Each is its length as a 32-bit integer, and then its 32-bit floats, all little-endian.
pub fn read_fvecs(path: &Path, count: usize) -> Result<Vec<Vec<f32>>, Error> {
    let refuse = |cause: String| Error::Usage(format!("cannot read {}: {cause}", path.display()));
    let bytes = std::fs::read(path).map_err(|error| refuse(error.to_string()))?;
    let (words, rest) = bytes.as_chunks::<4>();
    let dimensions = words.first().map_or(0, |word| u32::from_le_bytes(*word) as usize);
    let records = words.chunks(dimensions + 1);
    let is_whole = |record: &[[u8; 4]]| record.len() == dimensions + 1 && record[0] == words[0];
    if dimensions == 0 || !rest.is_empty() || !records.clone().all(is_whole) {
        return Err(refuse("it is not in the format fvecs, or its vectors have different lengths".to_owned()));
    }
    Ok(records.take(count).map(|record| record[1..].iter().map(|word| f32::from_le_bytes(*word)).collect()).collect())
}

/// The cosine similarity of the query and each vector.
pub fn scores(vectors: &[Vec<f32>], query: &[f32]) -> Vec<f64> {
    let query_squares: f64 = query.iter().map(|number| f64::from(*number).powi(2)).sum();
    let cosine = |vector: &Vec<f32>| {
        let (mut dot, mut squares) = (0.0, 0.0);
        for (a, b) in vector.iter().zip(query) {
            dot += f64::from(*a) * f64::from(*b);
            squares += f64::from(*a) * f64::from(*a);
        }
        dot / (squares * query_squares).sqrt()
    };
    vectors.iter().map(cosine).collect()
}

/// The share of the `limit` best candidates that was found. Of two candidates with the same score, either counts.
pub fn recall(scores: &[f64], is_candidate: impl Fn(usize) -> bool, mut found: Vec<usize>, limit: usize) -> f64 {
    let mut best: Vec<f64> = (0..scores.len()).filter(|n| is_candidate(*n)).map(|n| scores[n]).collect();
    let wanted = limit.min(best.len());
    let Some(last) = wanted.checked_sub(1) else { return f64::from(found.is_empty()) };
    let lowest = *best.select_nth_unstable_by(last, |a, b| b.total_cmp(a)).1;
    found.sort_unstable();
    found.dedup();
    found.into_iter().filter(|n| is_candidate(*n) && scores[*n] >= lowest - 1e-12).count() as f64 / wanted as f64
}
