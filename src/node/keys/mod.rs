//! The secrets that the members of a cluster share.

use super::handle::Node;
use crate::store::{DataDir, DataDirError};

impl Node {
    /// The secret from which the API derives its certificate authority. This call is cheap.
    pub fn ca_seed(&self) -> [u8; 32] {
        self.inner.ca_seed
    }
}

/// Reads the CA seed. The first start creates it.
pub(super) fn load(dir: Option<&DataDir>) -> Result<[u8; 32], DataDirError> {
    let Some(dir) = dir else { return Ok(rand::random()) };
    if let Some(seed) = dir.cluster_keys(|body| body.try_into().ok())? {
        return Ok(seed);
    }
    let seed: [u8; 32] = rand::random();
    dir.save_cluster_keys(&seed).map(|()| seed)
}
