//! Looks at the changes of a restore before it writes: to ask before it deletes many documents, and to find the
//! documents of a pattern, which a node cannot select.

use folkmoot_client::Client;
use folkmoot_contract::{DiffKind, ProblemKind, RestoreReport, RestoreRequest};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use crate::deletion::{confirm, count_with_examples};
use crate::read::collections;
use crate::selection::{Documents, quoted};

/// The selected documents that a dry run would write.
#[derive(Debug, Default)]
pub struct RestorePlan {
    written: Vec<String>,
    deleted: Vec<String>,
    /// The warnings of the dry run and the documents that it leaves alone, without any change.
    pub report: RestoreReport,
}

/// Reads the next page of a dry run, without the documents that are not selected. Pins the time of the `request`, so
/// that later pages and the restore itself go back to the same state. After the last page, `request.after` is `None`.
pub async fn next_page(
    client: &Client,
    documents: &Documents,
    request: &mut RestoreRequest,
) -> Result<RestoreReport, Error> {
    let answer = client.history().restore(&RestoreRequest { dry_run: true, ..request.clone() }).await;
    let mut page = answer.map_err(|error| explain_refusal(error, documents))?;
    page.coverage.pin(&mut request.at);
    request.after = page.next.take();
    page.changes.retain(|diff| documents.contains(&diff.document));
    // A page of a dry run lists all documents that it leaves alone.
    page.left_alone.retain(|left| documents.contains(&left.document));
    page.left_alone_count = page.left_alone.len() as u64;
    Ok(page)
}

/// A node refuses a prefix that is also the name of a document, and advises `--force`. That would turn off the checks
/// of the time too, so this advises another spelling of the prefix, if there is one.
pub fn explain_refusal(error: folkmoot_client::Error, documents: &Documents) -> Error {
    let folkmoot_client::Error::Refused(mut problem) = error else { return error.into() };
    if problem.kind() == Some(ProblemKind::BadName) && problem.detail.contains("add --force") {
        let name = documents.for_history();
        let start = documents.start();
        if start.ends_with('/') && !documents.is_pattern() {
            let all = if name == start { format!("{start}*") } else { start.to_owned() };
            problem.detail = format!(
                "`{name}` is the name of a document, and also the start of names. Nothing was changed. Write {} for \
                 all documents whose names begin with {start}, or {} for only this one",
                quoted(&all),
                quoted(&format!("={name}"))
            );
        } else {
            problem.detail += ". --force also turns off the checks of the time";
        }
    }
    folkmoot_client::Error::Refused(problem).into()
}

/// Fails if a pattern selects no document, as the node does for a name or a prefix. Call this only if the restore has
/// found no difference: the documents at the time `at` are then those of the present.
pub async fn check_pattern_selects(client: &Client, documents: &Documents, at: &str) -> Result<(), Error> {
    if !documents.is_pattern() {
        return Ok(());
    }
    let candidates = match documents.collection() {
        Some(collection) => vec![collection.to_owned()],
        None => collections(client).await?.into_keys().filter(|name| name.starts_with(documents.start())).collect(),
    };
    for collection in candidates {
        let start = documents.start().split_once('/').map(|(_, id)| id.to_owned());
        let mut pages = client.documents().list(&collection, start);
        while let Some(page) = pages.next(client, u64::MAX).await? {
            if page.iter().any(|document| documents.contains(&format!("{collection}/{}", document.id))) {
                return Ok(());
            }
        }
    }
    Err(Error::Nothing(format!(
        "`{documents}` selects no document, neither now nor at {at}: check the name and the time. For a deleted \
         document, use a time before the deletion"
    )))
}

impl RestorePlan {
    pub async fn read(client: &Client, documents: &Documents, request: &mut RestoreRequest) -> Result<Self, Error> {
        let mut plan = Self::default();
        loop {
            let mut page = next_page(client, documents, request).await?;
            // The restore of a document reports the fields that it keeps.
            page.left_alone.retain(|left| page.changes.iter().all(|diff| diff.document != left.document));
            plan.report.left_alone_count += page.left_alone.len() as u64;
            plan.report.left_alone.extend(page.left_alone);
            plan.report.coverage = page.coverage;
            plan.report.unreached_members = page.unreached_members;
            for diff in page.changes {
                if diff.change == DiffKind::Deleted {
                    plan.deleted.push(diff.document.clone());
                }
                plan.written.push(diff.document);
            }
            if request.after.is_none() {
                break;
            }
        }
        if plan.written.is_empty() && plan.report.left_alone_count == 0 {
            check_pattern_selects(client, documents, &request.at).await?;
        }
        Ok(plan)
    }

    /// Asks if the restore would delete more than one document.
    pub fn confirm(&self, at: &str, output: Output) -> Result<(), Error> {
        if self.deleted.len() <= 1 {
            return Ok(());
        }
        let deleted = count_with_examples(&self.deleted);
        let plan = format!("this restore would delete {deleted} that did not exist at {at}");
        let advice = "List the changes with --dry-run. To make them, add --yes, or --force, which also skips the \
                      checks of the time";
        confirm(&plan, advice, output)
    }

    /// Restores the planned documents one by one, and adds up their reports.
    pub async fn run(self, client: &Client, request: &RestoreRequest, output: Output) -> Result<RestoreReport, Error> {
        let mut total = self.report;
        for name in self.written {
            let one = RestoreRequest { documents: format!("={name}"), ..request.clone() };
            let report = client.history().restore(&one).await.inspect_err(|_| {
                if let Some(undo_at) = total.undo_at {
                    output.say(format!("stopped at {name}. Repeat the restore, or undo it with --at {undo_at}"));
                }
            })?;
            total.created += report.created;
            total.changed += report.changed;
            total.deleted += report.deleted;
            total.left_alone_count += report.left_alone_count;
            total.left_alone.extend(report.left_alone);
            total.undo_at = total.undo_at.or(report.undo_at);
        }
        Ok(total)
    }
}
