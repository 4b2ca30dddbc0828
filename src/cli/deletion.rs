//! Asks before a command deletes many documents, or harms other nodes.

use std::io::{self, BufRead, Read};

use folkmoot_contract::ProblemKind;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};

/// A message names this many documents, so that the user can see whether the selection is the intended one.
const EXAMPLES: usize = 3;
/// No valid answer is longer.
const ANSWER_BYTES_MAX: u64 = 256;

/// Describes documents by their number and their first names, as in `5 documents (a/1, a/2, a/3, …)`.
pub fn count_with_examples(names: &[impl AsRef<str>]) -> String {
    let mut examples = Vec::from_iter(names.iter().take(EXAMPLES).map(AsRef::as_ref));
    examples.extend((names.len() > EXAMPLES).then_some("…"));
    format!("{} ({})", many(names.len() as u64, "document"), examples.join(", "))
}

/// Succeeds only if a person agrees to the `plan`, a sentence that says how much would be deleted. A script gets an
/// error with the `advice` instead, and its stdin is not read, because that may hold the input of a later command.
pub fn confirm(plan: &str, advice: &str, output: Output) -> Result<(), Error> {
    if !output.can_ask() {
        return Err(Error::Usage(format!("{plan}. Nothing was changed. {advice}")));
    }
    output.say(format!("{plan}. Continue? [y/N]"));
    let mut answer = String::new();
    let read = io::stdin().lock().take(ANSWER_BYTES_MAX).read_line(&mut answer);
    match read.is_ok() && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes") {
        true => Ok(()),
        false => Err(Error::Failed("cancelled: nothing was changed".to_owned())),
    }
}

/// Sends a request. If the node refuses it for lack of `force`, this asks whether to go ahead with the node's plan, and
/// sends it again. `send` gets the value for `force`.
pub async fn confirm_if_refused<T>(
    force: bool,
    output: Output,
    send: impl AsyncFn(bool) -> Result<T, folkmoot_client::Error>,
) -> Result<T, Error> {
    let problem = match send(force).await {
        Err(folkmoot_client::Error::Refused(problem)) if problem.kind() == Some(ProblemKind::NeedsForce) => problem,
        answer => return Ok(answer?),
    };
    let plan = problem.extensions.get("plan").and_then(|plan| plan.as_str()).unwrap_or(&problem.detail);
    confirm(plan, "To go ahead, add --force (see \"Commands that ask\" in CHANGELOG.md)", output)?;
    Ok(send(true).await?)
}
