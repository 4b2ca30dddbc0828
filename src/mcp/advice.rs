//! The errors of the API advise commands, flags and headers. An agent has only tools, so it gets other advice.

use folkmoot_contract::{HELD_ADVICE, RESYNC};

use crate::call::Failure;

pub(crate) const WATCH_AGAIN: &str = "watch without `since`, and then read the documents again";

pub(crate) fn for_agent(mut failure: Failure) -> Failure {
    if failure.problem.is_none() {
        return failure;
    }
    let said = without_index(&failure.message);
    let instead = |advice| before_command(said).map_or_else(|| said.to_owned(), |cause| format!("{cause}; {advice}"));
    let message = if failure.is("not-found") {
        instead("check the name. find_documents lists what exists, and read_history shows deleted versions")
    } else if failure.is("frozen") {
        instead("resolve_conflict resolves it")
    } else if said.contains("`folkmoot task create --after`") {
        instead("create_task takes `after`")
    } else {
        said.replace(HELD_ADVICE, "to wait for it, call again with `wait_seconds`").replace(RESYNC, WATCH_AGAIN)
    };
    failure.message = message;
    failure
}

/// Removes the `write 0: ` of a batch. The agent did not build the batch, so the number means nothing to it.
fn without_index(said: &str) -> &str {
    let parts = said.strip_prefix("write ").and_then(|rest| rest.split_once(": "));
    parts.filter(|(index, _)| index.parse::<usize>().is_ok()).map_or(said, |(_, rest)| rest)
}

/// The text before the first clause that names a command.
fn before_command(said: &str) -> Option<&str> {
    let (start, _) = said.split_once("`folkmoot ")?;
    start.get(..["; ", ": "].into_iter().filter_map(|separator| start.rfind(separator)).max()?)
}
