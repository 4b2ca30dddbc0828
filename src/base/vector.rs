//! Embeddings, as documents and requests carry them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The maximum length of a vector. The largest common models have 4,096 dimensions.
pub const DIMENSIONS_MAX: usize = 8_192;

/// An array of numbers, or these numbers as little-endian 32-bit floats in Base64.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged, expecting = "a vector is an array of numbers, or a Base64 string of little-endian 32-bit floats")]
pub enum Embedding {
    /// One number for each dimension.
    Numbers(Vec<f64>),
    /// Little-endian 32-bit floats in Base64.
    Packed(String),
}

impl Embedding {
    /// The memory that the vector takes, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Numbers(numbers) => size_of_val(numbers.as_slice()),
            Self::Packed(text) => text.len(),
        }
    }

    /// The compact form: 5.3 bytes for each dimension.
    pub fn pack(vector: &[f32]) -> Self {
        Self::Packed(STANDARD.encode(vector.iter().flat_map(|number| number.to_le_bytes()).collect::<Vec<u8>>()))
    }
}
