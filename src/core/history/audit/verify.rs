//! Verifies an audit chain against its own hashes and its signed heads, to detect records that were deleted, edited,
//! replaced, reordered or cut off.

use super::finding::Report;
use super::signed_head::{SignedHead, VerifySignatureFn};
use super::verifier::ChainVerifier;
use crate::clock::NodeId;

/// Checks the rows of `node`'s chain against each other and against `signed_heads`. `rows` must be sorted by key. Up to
/// the last signed head, the report names every record that was deleted, edited, replaced, reordered or cut off. In
/// later records, an attacker can hide changes by computing the hashes again.
///
/// Get the signed heads from other nodes, and not from the disk that you want to check.
pub fn verify<K: AsRef<[u8]>, V: AsRef<[u8]>>(
    node: NodeId,
    rows: impl IntoIterator<Item = (K, V)>,
    signed_heads: &[SignedHead],
    check: VerifySignatureFn<'_>,
) -> Report {
    check_rows(node, rows, signed_heads, check).finish()
}

/// Like [`verify`], but for a copy of a chain. The node may have added records since the copy was made. So signed heads
/// after the copy's last record are not a fault. [`Report::later`] contains the index of the newest such signed head.
pub fn verify_copy<K: AsRef<[u8]>, V: AsRef<[u8]>>(
    node: NodeId,
    rows: impl IntoIterator<Item = (K, V)>,
    signed_heads: &[SignedHead],
    check: VerifySignatureFn<'_>,
) -> Report {
    check_rows(node, rows, signed_heads, check).finish_copy(None)
}

fn check_rows<'a, K: AsRef<[u8]>, V: AsRef<[u8]>>(
    node: NodeId,
    rows: impl IntoIterator<Item = (K, V)>,
    signed_heads: &[SignedHead],
    check: VerifySignatureFn<'a>,
) -> ChainVerifier<'a> {
    let mut walk = ChainVerifier::new(node, signed_heads, check);
    for (key, bytes) in rows {
        walk.check_row(key.as_ref(), bytes.as_ref());
    }
    walk
}
