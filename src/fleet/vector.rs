//! Reads embeddings, and compresses them to one byte for each dimension. The search for the nearest documents and the
//! comparison of knowledge both rank by [`QueryVector::cosine_upper_bound`], and then score the best candidates with
//! [`UnitVector::cosine`].
//!
//! A compressed vector records the length of its rounding error. By the Cauchy-Schwarz inequality, the rounding changes
//! a cosine by at most this length. So the compressed form gives an upper bound for the exact score.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
pub use folkmoot_base::vector::{DIMENSIONS_MAX, Embedding};
use serde_json::Value;

/// The numbers of a query are multiples of 1 / 32,767. A dot product is then below 127 × √8,192 × 32,900 < 2^31.
const QUERY_STEPS: f64 = i16::MAX as f64;
/// Covers the rounding errors of floats, which are below 8,192 × 2^-52.
const SLACK: f64 = 1e-9;

/// The reason why a value is not an embedding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum VectorError {
    /// The value has neither form of an [`Embedding`].
    #[error("is not an embedding: write an array of numbers, or little-endian 32-bit floats in Base64")]
    Malformed,
    /// The vector has no dimensions, or too many.
    #[error("has {0} dimensions: use a model with 1 to {DIMENSIONS_MAX} dimensions")]
    Length(usize),
    /// The number at this index is NaN or infinite.
    #[error("has NaN or infinity at index {0}: compute the embedding again")]
    NotFinite(usize),
    /// All numbers are zero.
    #[error("has only zeros, so it has no direction: compute the embedding again")]
    Zero,
    /// The vectors of a list have different dimensions.
    #[error("has embeddings with {0} and with {1} dimensions: use one model for all of them")]
    Mixed(usize, usize),
}

/// An embedding that was validated and scaled to the length 1, so the cosine of two of them is their dot product.
#[derive(Debug)]
pub struct UnitVector(Vec<f64>);

impl UnitVector {
    /// Checks an embedding, and scales it.
    pub fn of(embedding: &Embedding) -> Result<Self, VectorError> {
        match embedding {
            Embedding::Numbers(numbers) => Self::new(numbers.clone()),
            Embedding::Packed(text) => Self::unpack(text),
        }
    }

    /// Reads a field that has one embedding, or a list of embeddings. Null and an empty list have none.
    pub fn all_of(field: &Value) -> Result<Vec<Self>, VectorError> {
        let units = match field {
            Value::Null => Vec::new(),
            Value::Array(list) if !list.first().is_some_and(Value::is_number) => {
                list.iter().map(Self::parse).collect::<Result<_, _>>()?
            }
            one => vec![Self::parse(one)?],
        };
        match units.iter().find(|unit| unit.dimensions() != units[0].dimensions()) {
            Some(other) => Err(VectorError::Mixed(units[0].dimensions(), other.dimensions())),
            None => Ok(units),
        }
    }

    /// The number of dimensions.
    pub fn dimensions(&self) -> usize {
        self.0.len()
    }

    /// `None` if the vectors have different dimensions. The sum has a fixed order, so every node gets the same result.
    pub fn cosine(&self, other: &Self) -> Option<f64> {
        let products = self.0.iter().zip(&other.0).map(|(a, b)| a * b);
        (self.dimensions() == other.dimensions()).then(|| products.sum::<f64>().clamp(-1.0, 1.0))
    }

    fn parse(value: &Value) -> Result<Self, VectorError> {
        match value {
            Value::String(text) => Self::unpack(text),
            Value::Array(list) => {
                Self::new(list.iter().map(Value::as_f64).collect::<Option<_>>().ok_or(VectorError::Malformed)?)
            }
            _ => Err(VectorError::Malformed),
        }
    }

    fn unpack(text: &str) -> Result<Self, VectorError> {
        let bytes = STANDARD.decode(text).map_err(|_| VectorError::Malformed)?;
        let (floats, []) = bytes.as_chunks::<4>() else { return Err(VectorError::Malformed) };
        Self::new(floats.iter().map(|float| f64::from(f32::from_le_bytes(*float))).collect())
    }

    fn new(mut numbers: Vec<f64>) -> Result<Self, VectorError> {
        if !(1..=DIMENSIONS_MAX).contains(&numbers.len()) {
            return Err(VectorError::Length(numbers.len()));
        }
        if let Some(index) = numbers.iter().position(|number| !number.is_finite()) {
            return Err(VectorError::NotFinite(index));
        }
        let largest = largest(&numbers);
        if largest == 0.0 {
            return Err(VectorError::Zero);
        }
        // Without this step, the squares of very large or very small numbers would not fit into a float.
        numbers.iter_mut().for_each(|number| *number /= largest);
        let length = numbers.iter().map(|number| number * number).sum::<f64>().sqrt();
        numbers.iter_mut().for_each(|number| *number /= length);
        Ok(Self(numbers))
    }

    /// Rounds each number to a multiple of `step`, and passes on the factors. Returns the length of the error.
    fn round(&self, step: f64, mut push: impl FnMut(i16)) -> f64 {
        let squares = self.0.iter().map(|number| {
            let factor = (number / step + 0.5f64.copysign(*number)) as i16;
            push(factor);
            (number - f64::from(factor) * step).powi(2)
        });
        squares.sum::<f64>().sqrt()
    }
}

/// The embeddings of one document, quantized to one byte for each dimension. A search uses this form to rule out most
/// documents cheaply, before it computes exact cosines.
#[derive(Debug)]
pub struct QuantizedVectors {
    /// The number of dimensions of each embedding.
    pub dimensions: usize,
    factors: Box<[i8]>,
    step: f64,
    /// The length of the longest rounding error.
    error: f64,
}

impl QuantizedVectors {
    /// Returns `None` for an empty list. All vectors must have the same number of dimensions.
    pub fn of(units: &[UnitVector]) -> Option<Self> {
        let dimensions = units.first()?.dimensions();
        let step = units.iter().map(|unit| largest(&unit.0)).fold(0.0, f64::max) / f64::from(i8::MAX);
        let mut factors = Vec::with_capacity(units.len() * dimensions);
        let error = units.iter().map(|unit| unit.round(step, |factor| factors.push(factor as i8))).fold(0.0, f64::max);
        Some(Self { dimensions, factors: factors.into(), step, error })
    }
}

/// The embedding of a query, prepared for comparisons with many documents. It has the exact form for final scores, and
/// a form with two bytes for each dimension that gives quick upper bounds against [`QuantizedVectors`] embeddings.
#[derive(Debug)]
pub struct QueryVector {
    /// The exact form.
    pub unit: UnitVector,
    factors: Vec<i16>,
    error: f64,
}

impl QueryVector {
    /// Prepares a vector for many comparisons.
    pub fn of(unit: UnitVector) -> Self {
        let mut factors = Vec::with_capacity(unit.dimensions());
        let error = unit.round(1.0 / QUERY_STEPS, |factor| factors.push(factor));
        Self { unit, factors, error }
    }

    /// An upper bound for the cosine between the query and any embedding of the document. `None` if the document has
    /// another number of dimensions.
    pub fn cosine_upper_bound(&self, document: &QuantizedVectors) -> Option<f64> {
        if document.dimensions != self.factors.len() {
            return None;
        }
        let best = document.factors.chunks_exact(document.dimensions).map(|row| dot(row, &self.factors)).max()?;
        let estimate = f64::from(best) * document.step / QUERY_STEPS;
        Some(estimate + document.error + self.error * (1.0 + document.error) + SLACK)
    }
}

/// A search spends most of its time here. The compiler turns this loop into vector instructions.
fn dot(row: &[i8], query: &[i16]) -> i32 {
    row.iter().zip(query).map(|(a, b)| i32::from(*a) * i32::from(*b)).sum()
}

fn largest(numbers: &[f64]) -> f64 {
    numbers.iter().fold(0.0, |largest, number| number.abs().max(largest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cosine_depends_only_on_directions() {
        let unit = |numbers: &[f32]| UnitVector::of(&Embedding::pack(numbers));
        let cosine = |one: &[f32], other: &[f32]| unit(one).unwrap().cosine(&unit(other).unwrap());
        assert_eq!(cosine(&[2.0, 0.0], &[5.0, 0.0]), Some(1.0));
        assert_eq!(cosine(&[1.0, 0.0], &[-1.0, 0.0]), Some(-1.0));
        assert_eq!(cosine(&[1.0], &[1.0, 0.0]), None);
        assert!(cosine(&[f32::MAX; 9], &[f32::MAX; 9]).unwrap() > 0.999);
        assert_eq!(unit(&[0.0, 0.0]).unwrap_err(), VectorError::Zero);
    }
}
