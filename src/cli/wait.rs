//! `--wait` for any length of time, although a node lets one request wait for at most [`WAIT_MS_MAX`].

use std::time::{Duration, Instant};

use folkmoot_client::{Deadline, Error};
use folkmoot_contract::WAIT_MS_MAX;
use folkmoot_core::clock::Millis;
use folkmoot_terminal::output::Output;

/// The pause before the next request, if the node has answered without waiting.
const PAUSE: Duration = Duration::from_millis(250);

/// The end of a `--wait` that begins now.
pub fn deadline(wait: Millis) -> Deadline {
    Deadline::after(Duration::from_millis(wait.0))
}

/// Repeats a request until its answer `is_final`, or until `end`. Returns the last answer. `ask` gets the `wait_ms`.
///
/// It also waits for another holder, for a node and for a quorum. But it stops if the outcome of a request is unknown,
/// because the caller may then hold a lease that a repeat would wait for.
pub async fn in_rounds<T>(
    end: Deadline,
    output: Output,
    ask: impl AsyncFn(u64) -> Result<T, Error>,
    is_final: impl Fn(&T) -> bool,
) -> Result<T, Error> {
    let mut has_warned = false;
    loop {
        let round = end.left().min(Duration::from_millis(WAIT_MS_MAX));
        let began = Instant::now();
        let answer = ask(round.as_micros().div_ceil(1_000) as u64).await;
        let may_change = match &answer {
            Ok(value) => !is_final(value),
            Err(error) => error.status() == Some(423) || error.may_retry(),
        };
        if !may_change || end.has_passed() {
            return answer;
        }
        if let Err(error) = &answer
            && error.may_retry()
            && !std::mem::replace(&mut has_warned, true)
        {
            output.say(format!("waiting: {error}"));
        }
        if began.elapsed() < round {
            tokio::time::sleep(PAUSE.min(end.left())).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use folkmoot_client::Problem;

    use super::*;

    /// Waits for an hour at a node that answers with these statuses. Returns the `wait_ms` of each request.
    async fn requests(statuses: &[u16]) -> Vec<u64> {
        let asked = RefCell::new(Vec::new());
        let ask = async |wait_ms| {
            let status = statuses[asked.borrow().len()];
            asked.borrow_mut().push(wait_ms);
            if status == 200 { Ok(()) } else { Err(Error::Refused(Problem::parse(status, b""))) }
        };
        let _ = in_rounds(deadline(Millis(3_600_000)), Output { json: false }, ask, |()| true).await;
        asked.into_inner()
    }

    #[tokio::test]
    async fn a_long_wait_outlasts_a_holder_and_a_lost_quorum_but_not_an_unknown_outcome() {
        assert_eq!(requests(&[423, 503, 200]).await, [30_000; 3]);
        assert_eq!(requests(&[504, 200]).await.len(), 1);
        assert_eq!(requests(&[404, 200]).await.len(), 1);
    }
}
