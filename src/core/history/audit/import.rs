//! Imports and verifies an audit chain that a node has exported as JSON lines. This module defines the result and the
//! errors. [`reader`](super::reader) reads the lines.

use super::chain::Head;
use super::finding::{Finding, Report};
use super::line::LINE_BYTES_MAX;
use super::reader::ExportReader;
use super::retention::Base;
use super::row::AuditRow;
use super::signed_head::{SignedHead, VerifySignatureFn};
use crate::clock::NodeId;

/// The maximum number of signed heads in an import (10 MB). At one signed head per 256 records, they cover 16 million
/// records.
pub const SIGNED_HEADS_MAX: usize = 65_536;

/// The result of a successful import: an exported audit chain that was read completely and has no damage.
#[derive(Clone, Debug, PartialEq)]
pub struct Imported {
    /// The node that wrote the chain.
    pub node: NodeId,
    /// The start of the chain, if older records were removed.
    pub base: Option<Base>,
    /// The newest record. If the chain contains only a base, this is the last removed record.
    pub head: Option<Head>,
    /// The signed heads in the file.
    pub signed_heads: Vec<SignedHead>,
    /// Shows which records the signed heads prove. This report never has findings.
    pub report: Report,
}

/// The reason why an exported audit chain cannot be imported. The caller must discard all rows that it has received.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// A line cannot be parsed.
    #[error("line {line} is not a line of an exported audit: {error}")]
    Malformed {
        /// The number of the line in the file.
        line: u64,
        /// What is wrong.
        error: String,
    },
    /// A line exceeds the size limit.
    #[error("line {line} is longer than {LINE_BYTES_MAX} bytes")]
    Long {
        /// The number of the line in the file.
        line: u64,
    },
    /// A line is in the wrong position.
    #[error("line {line} should be {wanted}")]
    Order {
        /// The number of the line in the file.
        line: u64,
        /// What was expected there.
        wanted: &'static str,
    },
    /// The hash of a record does not match its content.
    #[error("line {line}: record {index} was edited: its hash does not match its content")]
    Edited {
        /// The number of the line in the file.
        line: u64,
        /// The position of the record in its chain.
        index: u64,
    },
    /// The chain in the file is damaged.
    #[error("line {line}: {finding}")]
    Found {
        /// The number of the line in the file.
        line: u64,
        /// The damage.
        finding: Finding,
    },
    /// The signature of a head is not from the node of the chain.
    #[error("line {line}: the head was not signed by the chain's node")]
    ForeignSignedHead {
        /// The number of the line in the file.
        line: u64,
    },
    /// The file has too many signed heads.
    #[error("line {line}: there are more than {SIGNED_HEADS_MAX} signed heads")]
    ManySignedHeads {
        /// The number of the line in the file.
        line: u64,
    },
    /// The end line does not match the records.
    #[error("line {line}: the end line does not match the records before it")]
    WrongEnd {
        /// The number of the line in the file.
        line: u64,
    },
    /// The end line is missing.
    #[error("the file was cut off after line {line}: its end line is missing")]
    CutShort {
        /// The number of the last line.
        line: u64,
    },
    /// The file holds the chain of this node itself.
    #[error(
        "this is the audit of this node itself: check it with `folkmoot timeline verify`, and keep the file on \
         another host"
    )]
    Own,
    /// A record differs from what this node already has.
    #[error(
        "line {line}: record {index} differs from the record with this index in an earlier import for the same node"
    )]
    Contradicts {
        /// The number of the line in the file.
        line: u64,
        /// The position of the record in its chain.
        index: u64,
    },
    /// The file lacks the end of an earlier import.
    #[error(
        "an earlier import for the same node goes up to record {held}, which is missing in this file: export the audit \
         again"
    )]
    NotBeyond {
        /// The index of the last record of that import.
        held: u64,
    },
}

/// Reads the lines of an export. Checks them against the signed heads in the file and in `known`. Calls `keep` with
/// each row. The keys of these rows never collide with the keys of this node's own chain.
///
/// The signed heads in a file do not prove that the author of the file is honest. So pass signed heads from other
/// sources as `known`. If the import fails, discard all rows that `keep` has received.
pub fn import<L: AsRef<str>>(
    lines: impl IntoIterator<Item = L>,
    known: &[SignedHead],
    check: VerifySignatureFn<'_>,
    keep: &mut dyn FnMut(AuditRow),
) -> Result<Imported, ImportError> {
    ExportReader { lines: lines.into_iter(), line: 0 }.read_chain(known, check, &|_| Ok(None), keep)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::super::row::imported_key;
    use super::super::test_chain::{TestChain, check, entry};
    use super::super::{AuditEntry, Kind, export, row};
    use super::*;

    fn world(with_base: bool) -> TestChain {
        let mut world = TestChain::with(4);
        let signed_head = world.sign_head();
        if with_base {
            world.cut(&signed_head);
        }
        world.append(
            AuditEntry::new(Kind::Damage, "node \"ä\"\n", 1).detail(json!({ "f": 0.1, "n": -0.0, "big": 1e300 })),
        );
        (5..9).for_each(|n| world.append(entry(n)));
        world.sign_head();
        world.append(entry(9));
        world
    }

    fn lines(world: &TestChain) -> Vec<String> {
        export(world.node(), &world.rows, &world.signed_heads).collect::<Result<_, _>>().unwrap()
    }

    fn read(lines: &[String], known: &[SignedHead]) -> Result<(Imported, Vec<AuditRow>), ImportError> {
        let mut rows = Vec::new();
        let imported = import(lines, known, &check, &mut |row| rows.push(row))?;
        Ok((imported, rows))
    }

    #[test]
    fn an_import_restores_the_exported_bytes_under_separate_keys() {
        for with_base in [false, true] {
            let world = world(with_base);
            let (imported, rows) = read(&lines(&world), &[]).unwrap();
            let expected: Vec<AuditRow> = world
                .rows
                .iter()
                .map(|(key, bytes)| AuditRow { key: imported_key(&world.node(), key), bytes: bytes.clone() })
                .collect();
            assert_eq!(rows, expected);
            assert_eq!(
                (imported.node, imported.base, imported.head),
                (world.node(), world.chain.base().copied(), world.chain.head())
            );
            assert_eq!(imported.report, world.verify());
        }
    }

    #[test]
    fn no_line_is_longer_than_its_bound() {
        let mut world = TestChain::new();
        let worst = "\u{1}".repeat(2_000);
        let entry =
            AuditEntry::new(Kind::Resolved, worst.clone(), u64::MAX).document(worst.clone()).field(worst.clone());
        world.append(entry.conflict(worst).detail(json!("\u{1}".repeat((64 << 10) / 6 - 1))));
        let lines = lines(&world);
        assert!(lines[1].len() > 80 << 10, "{}", lines[1].len());
        assert!(read(&lines, &[]).is_ok());
        let long = [lines[0].clone(), " ".repeat(LINE_BYTES_MAX + 1)];
        assert_eq!(read(&long, &[]), Err(ImportError::Long { line: 2 }));
    }

    #[test]
    fn tampering_is_refused_at_its_line() {
        let world = world(false);
        let sound = lines(&world);
        let refused = |change: &dyn Fn(&mut Vec<String>)| {
            let mut lines = sound.clone();
            change(&mut lines);
            read(&lines, &[]).unwrap_err()
        };
        // The lines are: a header, two signed heads, records 0 to 9, and the end.
        assert_eq!(sound.len(), 14);
        let edit = |lines: &mut Vec<String>| lines[5] = lines[5].replace("vms/vm-2", "vms/vm-3");
        assert_eq!(refused(&edit), ImportError::Edited { line: 6, index: 2 });
        let deleted = Finding::Deleted { first: 2, last: 2 };
        assert_eq!(refused(&|lines| drop(lines.remove(5))), ImportError::Found { line: 6, finding: deleted });
        assert!(matches!(refused(&|lines| lines.swap(5, 6)), ImportError::Found { line: 6, .. }));
        assert!(matches!(refused(&|lines| lines.swap(2, 3)), ImportError::Order { line: 4, .. }));
        assert_eq!(refused(&|lines| lines.truncate(9)), ImportError::CutShort { line: 9 });
        assert_eq!(refused(&|lines| drop(lines.remove(12))), ImportError::WrongEnd { line: 13 });
        assert!(matches!(refused(&|lines| lines.push(sound[13].clone())), ImportError::Order { line: 15, .. }));
        assert!(matches!(refused(&|lines| lines[5].clear()), ImportError::Malformed { line: 6, .. }));
        let mut bob = TestChain::of(2);
        bob.append(entry(0));
        let foreign = bob.sign_head().to_hex();
        assert_eq!(
            refused(&|lines| lines[1] = format!("{{\"anchor\":\"{foreign}\"}}")),
            ImportError::ForeignSignedHead { line: 2 }
        );
        let other_node = |lines: &mut Vec<String>| {
            lines.drain(1..3);
            lines[0] = lines[0].replace(&world.node().to_string(), &bob.node().to_string());
        };
        assert_eq!(refused(&other_node), ImportError::Found { line: 2, finding: Finding::Unlinked { index: 0 } });
    }

    /// The whole file was forged, without signed heads. Only a signed head from another source reveals this.
    #[test]
    fn a_known_signed_head_reveals_a_forged_file() {
        let world = world(false);
        let mut forged = TestChain::new();
        (0..10).for_each(|n| forged.append(entry(n + u64::from(n > 2))));
        let lines = lines(&forged);
        assert!(read(&lines, &[]).is_ok());
        let rewritten = Finding::Rewritten { after: None, anchored: 3, started: None };
        assert_eq!(read(&lines, &world.signed_heads).unwrap_err(), ImportError::Found { line: 5, finding: rewritten });
    }

    #[test]
    fn an_older_export_is_valid_and_the_report_names_the_later_signed_head() {
        let world = world(false);
        let mut older = TestChain::with(4);
        older.sign_head();
        let (imported, _) = read(&lines(&older), &world.signed_heads).unwrap();
        assert_eq!((imported.report.last, imported.report.later), (Some(3), Some(8)));
        assert!(imported.report.is_whole() && imported.report.proves(3));
        let (newest, _) = read(&lines(&world), &world.signed_heads).unwrap();
        assert_eq!(newest.report.later, None, "there is no later signed head");
        // The export lacks a record that one of its own signed heads names. So it was truncated, despite its valid end
        // line.
        older.signed_heads.clone_from(&world.signed_heads);
        let gone = Finding::Truncated { stored: Some(3), anchored: 8, started: None };
        assert_eq!(read(&lines(&older), &[]).unwrap_err(), ImportError::Found { line: 8, finding: gone });
    }

    #[test]
    fn an_export_reports_a_damaged_row_and_cannot_be_imported() {
        let mut world = world(false);
        world.rows.get_mut(&row::key_of(2)[..]).unwrap()[9] ^= 1;
        let (good, bad): (Vec<_>, Vec<_>) = export(world.node(), &world.rows, &[]).partition(Result::is_ok);
        assert_eq!(bad[0].as_ref().unwrap_err().index, Some(2));
        let good: Vec<String> = good.into_iter().map(Result::unwrap).collect();
        assert!(read(&good, &[]).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1_000))]

        #[test]
        fn an_edited_file_is_refused_or_imports_the_same_records(
            with_base in any::<bool>(), line in any::<prop::sample::Index>(), byte in any::<prop::sample::Index>(), to in 0x20u8..0x7f,
        ) {
            let world = world(with_base);
            let mut lines = lines(&world);
            let sound = read(&lines, &[]).unwrap();
            let line = line.index(lines.len());
            let text = &mut lines[line];
            let mut bytes = text.clone().into_bytes();
            let byte = byte.index(bytes.len());
            bytes[byte] = to;
            *text = String::from_utf8_lossy(&bytes).into_owned();
            if let Ok(read) = read(&lines, &[]) {
                prop_assert_eq!(read, sound);
            }
        }
    }
}
