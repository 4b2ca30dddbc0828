//! `history audit verify`: checks a chain against the anchors that a node knows. It can check the node's own chain, an
//! imported chain, or a chain in a file.
//!
//! A node's own chain must extend to its newest anchor. A file or an imported chain may end before the newest anchor.
//! Such a chain is accepted, but the output says which records are missing.

use std::path::Path;

use folkmoot_client::Client;
use folkmoot_contract::AuditReport;
use folkmoot_core::engine::keys::verify_signature;
use folkmoot_core::history::audit::{Anchor, ImportError, Imported, Report, import};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, many, word};
use serde::Serialize;
use serde_json::json;

use crate::input;

/// The report of a node. The extra fields say how much of the chain is proven.
#[derive(Serialize)]
struct VerifiedReport {
    #[serde(flatten)]
    report: AuditReport,
    complete: bool,
    proven_to: Option<u64>,
    anchors_from: &'static str,
}

/// Verifies the node's own chain, or a chain that the node has imported.
pub(super) async fn held(client: &Client, node: Option<String>, complete: bool, output: Output) -> Result<(), Error> {
    let AuditReport { mut verified, messages } = client.audit().verify(node).await?;
    let mut messages: Vec<String> = messages.iter().map(|finding| word(finding).into_owned()).collect();
    let Report { records, base, last, anchors, later, proven, .. } = &verified.now;
    // `at_start` is set only in the report on a node's own chain.
    let whose = if verified.at_start.is_none() { AnchorSource::Asked } else { AnchorSource::Own };
    let proof = Proof { whose, upto: proven.iter().map(|span| span.last).max(), anchors: *anchors };
    let mut whole = format!("{}, no errors found; {}", many(*records, "record"), proof.words(*last));
    match *later {
        Some(later) if complete => messages.push(unfinished(last.or(*base), later)),
        Some(later) => whole = format!("{whole}\n{}", goes_on(last.or(*base), later)),
        None => {}
    }
    let complete = later.is_none();
    verified.whole &= messages.is_empty();
    let report = AuditReport { verified, messages: messages.clone() };
    let held = VerifiedReport { report, complete, proven_to: proof.upto, anchors_from: whose.name(proof.anchors) };
    report_on(&held, &messages, whole, output)
}

/// The source of the anchors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AnchorSource {
    /// No node was asked.
    Nobody,
    /// The anchors come from the disk of the node that wrote the chain. Anybody who can change the chain on this disk
    /// can also change the anchors.
    Own,
    /// The anchors come from another node.
    Asked,
}

impl AnchorSource {
    fn name(self, anchors: u64) -> &'static str {
        match self {
            _ if anchors == 0 => "nobody",
            Self::Nobody => "nobody",
            Self::Own => "its own disk",
            Self::Asked => "another node",
        }
    }
}

/// Describes which part of a chain is proven by anchors.
#[derive(Clone, Copy, Debug)]
struct Proof {
    whose: AnchorSource,
    /// The last record that an anchor proves.
    upto: Option<u64>,
    anchors: u64,
}

impl Proof {
    /// Explains how much of the chain is proven. `last` is the index of its last record.
    fn words(self, last: Option<u64>) -> String {
        let Some(upto) = self.upto.filter(|_| self.anchors > 0 && self.whose != AnchorSource::Nobody) else {
            let why = match self.whose {
                AnchorSource::Nobody => "without anchors from another node,",
                AnchorSource::Own => "no record is anchored yet, so",
                AnchorSource::Asked => "the node knows no anchor of this audit, so",
            };
            return format!(
                "{why} this proves only that the chain is consistent: its author could have rewritten all of it"
            );
        };
        let anchors = many(self.anchors, "anchor");
        let held = match self.whose {
            AnchorSource::Own => "from the disk of the same node. The owner of that disk could have replaced them",
            AnchorSource::Asked | AnchorSource::Nobody => "that another node keeps",
        };
        let rest =
            last.filter(|last| *last > upto).map(|last| format!("; records {} to {last} are not anchored", upto + 1));
        format!("proven up to record {upto} by {anchors} {held}{}", rest.unwrap_or_default())
    }
}

/// The id of the node that was asked, and all anchors that it knows.
#[derive(Debug, Default)]
pub(super) struct Known {
    node: Option<String>,
    anchors: Vec<Anchor>,
}

pub(super) async fn known(client: &Client) -> Result<Known, Error> {
    let cluster = client.cluster_view().await?;
    let held = client.audit().anchors().await?.items;
    let anchors = held.iter().filter_map(|held| Anchor::from_hex(&held.anchor).ok()).collect();
    Ok(Known { node: Some(cluster.node), anchors })
}

/// Verifies an exported chain.
pub(super) fn file(file: &Path, known: &Known, complete: bool, output: Output) -> Result<(), Error> {
    let exported = input::file(file)?;
    match import(exported.lines(), &known.anchors, &verify_signature, &mut |_| {}) {
        Ok(imported) => sound(file, &imported, known, complete, output),
        Err(error @ (ImportError::Malformed { line: 1, .. } | ImportError::Order { line: 1, .. })) => {
            Err(Error::Usage(format!("{} is not an exported audit: {error}", file.display())))
        }
        Err(error) => {
            let messages = [format!("{}: {error}", file.display())];
            report_on(&json!({ "whole": false, "says": messages }), &messages, String::new(), output)
        }
    }
}

fn sound(file: &Path, imported: &Imported, known: &Known, complete: bool, output: Output) -> Result<(), Error> {
    let (report, node) = (&imported.report, imported.node.to_string());
    let last = imported.head.map(|head| head.index);
    let proof = proof_of(imported, known);
    let upto = last.map(|last| format!(" up to record {last}")).unwrap_or_default();
    let records = many(report.records, "record");
    let mut whole = format!("{records} of {node}{upto}, no errors found; {}", proof.words(last));
    let mut lacks = None;
    if let Some(later) = report.later {
        whole = format!("{whole}\n{}", goes_on(last, later));
        lacks = Some(unfinished(last, later));
    } else if proof.anchors == 0 {
        lacks = Some(
            "the node knows no anchor of this audit, so it cannot tell whether records are missing at the end"
                .to_owned(),
        );
    }
    let messages = lacks.iter().filter(|_| complete).map(|lacks| format!("{}: {lacks}", file.display()));
    let messages: Vec<String> = messages.collect();
    let report = json!({
        "whole": messages.is_empty(), "node": node, "records": report.records, "proven": report.proven, "last": last,
        "later": report.later, "complete": lacks.is_none(), "anchors_of_others": proof.anchors,
        "proven_to": proof.upto, "anchors_from": proof.whose.name(proof.anchors),
        "says": messages,
    });
    report_on(&report, &messages, whole, output)
}

/// Compares a file with the anchors of the node that was asked. The anchors in the file do not count, because the
/// author of the file could have changed them, too.
fn proof_of(imported: &Imported, known: &Known) -> Proof {
    let last = imported.head.map(|head| head.index);
    let meets = |anchor: &&Anchor| anchor.node == imported.node && Some(anchor.index) <= last;
    // Skip an anchor if its record comes before the start of the file. Such an anchor cannot be checked.
    let proven = known.anchors.iter().filter(meets).map(|anchor| anchor.index);
    let proven: Vec<u64> = proven.filter(|index| imported.report.proves(*index)).collect();
    let whose = match &known.node {
        None => AnchorSource::Nobody,
        Some(asked) if *asked == imported.node.to_string() => AnchorSource::Own,
        Some(_) => AnchorSource::Asked,
    };
    Proof { whose, upto: proven.iter().copied().max(), anchors: proven.len() as u64 }
}

fn goes_on(last: Option<u64>, later: u64) -> String {
    let rest = after(last);
    format!(
        "Later anchors exist, up to record {later}, but {rest} are missing here. To make this an error, use --complete"
    )
}

fn unfinished(last: Option<u64>, later: u64) -> String {
    format!(
        "record {later} is anchored, but {} are missing: this export is older, or somebody removed its end",
        after(last)
    )
}

fn after(last: Option<u64>) -> String {
    last.map_or("the records".to_owned(), |last| format!("the records after {last}"))
}

/// Prints a report. If the check found problems, the exit code is 8.
fn report_on(report: &impl Serialize, messages: &[String], whole: String, output: Output) -> Result<(), Error> {
    if output.json {
        output.compact(report)?;
    } else if messages.is_empty() {
        output.line(Block(whole))?;
    } else {
        messages.iter().try_for_each(|finding| output.line(finding))?;
    }
    if messages.is_empty() { Ok(()) } else { Err(Error::Tampered(messages.len())) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_claims_only_what_the_anchors_prove() {
        let words = |whose, upto, anchors| Proof { whose, upto, anchors }.words(Some(9));
        assert_eq!(
            words(AnchorSource::Asked, Some(7), 2),
            "proven up to record 7 by 2 anchors that another node keeps; records 8 to 9 are not anchored"
        );
        assert_eq!(words(AnchorSource::Asked, Some(9), 1), "proven up to record 9 by 1 anchor that another node keeps");
        assert!(words(AnchorSource::Own, Some(9), 1).contains("from the disk of the same node"));
        for unproven in [
            words(AnchorSource::Nobody, None, 0),
            words(AnchorSource::Own, None, 0),
            words(AnchorSource::Asked, None, 0),
        ] {
            assert!(
                unproven.contains("only that the chain is consistent") && !unproven.contains("proven"),
                "{unproven}"
            );
        }
        assert!(words(AnchorSource::Nobody, None, 0).starts_with("without anchors from another node"));
    }
}
