//! `timeline verify`: checks a chain against the signed heads that a node knows. It can check the node's own
//! chain, an imported chain, or a chain in a file.
//!
//! A node's own chain must extend to its newest signed head. A file or an imported chain may end before the newest
//! signed head. Such a chain is accepted, but the output says which records are missing.

use std::path::Path;

use folkmoot_client::Client;
use folkmoot_contract::AuditReport;
use folkmoot_core::engine::keys::verify_signature;
use folkmoot_core::history::audit::{ImportError, Imported, Report, SignedHead, import};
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
    let Report { records, base, last, anchors: signed_heads, later, proven, .. } = &verified.now;
    // `at_start` is set only in the report on a node's own chain.
    let whose = if verified.at_start.is_none() { SignedHeadSource::Asked } else { SignedHeadSource::Own };
    let proof = Proof { whose, upto: proven.iter().map(|span| span.last).max(), signed_heads: *signed_heads };
    let mut whole = format!("{}, no errors found; {}", many(*records, "record"), proof.words(*last));
    match *later {
        Some(later) if complete => messages.push(unfinished(last.or(*base), later)),
        Some(later) => whole = format!("{whole}\n{}", goes_on(last.or(*base), later)),
        None => {}
    }
    let complete = later.is_none();
    verified.whole &= messages.is_empty();
    let report = AuditReport { verified, messages: messages.clone() };
    let held = VerifiedReport { report, complete, proven_to: proof.upto, anchors_from: whose.name(proof.signed_heads) };
    report_on(&held, &messages, whole, output)
}

/// The source of the signed heads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SignedHeadSource {
    /// No node was asked.
    Nobody,
    /// The signed heads come from the disk of the node that wrote the chain. Anybody who can change the chain on this
    /// disk can also change the signed heads.
    Own,
    /// The signed heads come from another node.
    Asked,
}

impl SignedHeadSource {
    fn name(self, signed_heads: u64) -> &'static str {
        match self {
            _ if signed_heads == 0 => "nobody",
            Self::Nobody => "nobody",
            Self::Own => "its own disk",
            Self::Asked => "another node",
        }
    }
}

/// Describes which part of a chain is proven by signed heads.
#[derive(Clone, Copy, Debug)]
struct Proof {
    whose: SignedHeadSource,
    /// The last record that a signed head proves.
    upto: Option<u64>,
    signed_heads: u64,
}

impl Proof {
    /// Explains how much of the chain is proven. `last` is the index of its last record.
    fn words(self, last: Option<u64>) -> String {
        let Some(upto) = self.upto.filter(|_| self.signed_heads > 0 && self.whose != SignedHeadSource::Nobody) else {
            let why = match self.whose {
                SignedHeadSource::Nobody => "without signed heads from another node,",
                SignedHeadSource::Own => "no record is signed yet, so",
                SignedHeadSource::Asked => "the node knows no signed head of this audit, so",
            };
            return format!(
                "{why} this proves only that the chain is consistent: its author could have rewritten all of it"
            );
        };
        let signed_heads = many(self.signed_heads, "signed head");
        let held = match self.whose {
            SignedHeadSource::Own => "from the disk of the same node. The owner of that disk could have replaced them",
            SignedHeadSource::Asked | SignedHeadSource::Nobody => "that another node keeps",
        };
        let rest =
            last.filter(|last| *last > upto).map(|last| format!("; records {} to {last} are not signed", upto + 1));
        format!("proven up to record {upto} by {signed_heads} {held}{}", rest.unwrap_or_default())
    }
}

/// The id of the node that was asked, and all signed heads that it knows.
#[derive(Debug, Default)]
pub(super) struct Known {
    node: Option<String>,
    signed_heads: Vec<SignedHead>,
}

pub(super) async fn known(client: &Client) -> Result<Known, Error> {
    let cluster = client.cluster_view().await?;
    let held = client.audit().anchors().await?.items;
    let signed_heads = held.iter().filter_map(|held| SignedHead::from_hex(&held.anchor).ok()).collect();
    Ok(Known { node: Some(cluster.node), signed_heads })
}

/// Verifies an exported chain.
pub(super) fn file(file: &Path, known: &Known, complete: bool, output: Output) -> Result<(), Error> {
    let exported = input::file(file)?;
    match import(exported.lines(), &known.signed_heads, &verify_signature, &mut |_| {}) {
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
    let report = &imported.report;
    let node = imported.node.to_string();
    let last = imported.head.map(|head| head.index);
    let proof = proof_of(imported, known);
    let upto = last.map(|last| format!(" up to record {last}")).unwrap_or_default();
    let records = many(report.records, "record");
    let mut whole = format!("{records} of {node}{upto}, no errors found; {}", proof.words(last));
    let mut lacks = None;
    if let Some(later) = report.later {
        whole = format!("{whole}\n{}", goes_on(last, later));
        lacks = Some(unfinished(last, later));
    } else if proof.signed_heads == 0 {
        lacks = Some(
            "the node knows no signed head of this audit, so it cannot tell whether records are missing at the end"
                .to_owned(),
        );
    }
    let messages = lacks.iter().filter(|_| complete).map(|lacks| format!("{}: {lacks}", file.display()));
    let messages: Vec<String> = messages.collect();
    let report = json!({
        "whole": messages.is_empty(), "node": node, "records": report.records, "proven": report.proven, "last": last,
        "later": report.later, "complete": lacks.is_none(), "anchors_of_others": proof.signed_heads,
        "proven_to": proof.upto, "anchors_from": proof.whose.name(proof.signed_heads),
        "says": messages,
    });
    report_on(&report, &messages, whole, output)
}

/// Compares a file with the signed heads of the node that was asked. The signed heads in the file do not count, because
/// the author of the file could have changed them, too.
fn proof_of(imported: &Imported, known: &Known) -> Proof {
    let last = imported.head.map(|head| head.index);
    let meets = |signed_head: &&SignedHead| signed_head.node == imported.node && Some(signed_head.index) <= last;
    // Skip a signed head if its record comes before the start of the file. It cannot be checked.
    let proven = known.signed_heads.iter().filter(meets).map(|signed_head| signed_head.index);
    let proven: Vec<u64> = proven.filter(|index| imported.report.proves(*index)).collect();
    let whose = match &known.node {
        None => SignedHeadSource::Nobody,
        Some(asked) if *asked == imported.node.to_string() => SignedHeadSource::Own,
        Some(_) => SignedHeadSource::Asked,
    };
    Proof { whose, upto: proven.iter().copied().max(), signed_heads: proven.len() as u64 }
}

fn goes_on(last: Option<u64>, later: u64) -> String {
    let rest = after(last);
    format!("Record {later} is signed, but {rest} are missing here. To make this an error, use --complete")
}

fn unfinished(last: Option<u64>, later: u64) -> String {
    format!(
        "record {later} is signed, but {} are missing: this export is older, or somebody removed its end",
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
    fn the_report_claims_only_what_the_signed_heads_prove() {
        let words = |whose, upto, signed_heads| Proof { whose, upto, signed_heads }.words(Some(9));
        assert_eq!(
            words(SignedHeadSource::Asked, Some(7), 2),
            "proven up to record 7 by 2 signed heads that another node keeps; records 8 to 9 are not signed"
        );
        assert_eq!(
            words(SignedHeadSource::Asked, Some(9), 1),
            "proven up to record 9 by 1 signed head that another node keeps"
        );
        assert!(words(SignedHeadSource::Own, Some(9), 1).contains("from the disk of the same node"));
        for unproven in [
            words(SignedHeadSource::Nobody, None, 0),
            words(SignedHeadSource::Own, None, 0),
            words(SignedHeadSource::Asked, None, 0),
        ] {
            assert!(
                unproven.contains("only that the chain is consistent") && !unproven.contains("proven"),
                "{unproven}"
            );
        }
        assert!(words(SignedHeadSource::Nobody, None, 0).starts_with("without signed heads from another node"));
    }
}
