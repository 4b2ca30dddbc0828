//! Conflicts, and the ways to resolve them.

pub mod advisor_knowledge;
pub mod deletions;
mod differences;
pub mod embeddings;
pub mod knowledge;
mod missing_vectors;
pub mod overruled;
pub mod partition_findings;
pub mod partition_reports;
pub mod policies;
pub mod resolvers;
pub mod surfaces;
