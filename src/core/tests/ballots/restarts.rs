//! Checks that a node takes a deputy's answer only for the change that it has forwarded. Each start of the node numbers
//! its requests from 1. A restart ends the link and loses the messages on it, but the deputy keeps its work.

use std::collections::BTreeSet;

use stateright::{Checker, Model, Property};

const STARTS_MAX: u8 = 3;
const REQUESTS_MAX: u8 = 2;

#[derive(Clone, Debug)]
struct Restarts {
    /// If true, the deputy answers only the start of the node that has asked.
    checks_start: bool,
}

/// The start of the node that has made a request, and the number of the request.
type Request = (u8, u8);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    start: u8,
    last_id: u8,
    /// The numbers of the requests for which this start waits.
    awaited: BTreeSet<u8>,
    forwards: BTreeSet<Request>,
    at_deputy: BTreeSet<Request>,
    answers: BTreeSet<Request>,
    /// For each answer that the node has taken: its request, and the one that the deputy has decided.
    taken: BTreeSet<(Request, Request)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Action {
    Forward,
    Receive(Request),
    Decide(Request),
    Hear(Request),
    Restart,
}

impl Model for Restarts {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend((state.last_id < REQUESTS_MAX).then_some(Action::Forward));
        actions.extend(state.forwards.iter().copied().map(Action::Receive));
        actions.extend(state.at_deputy.iter().copied().map(Action::Decide));
        actions.extend(state.answers.iter().copied().map(Action::Hear));
        actions.extend((state.start + 1 < STARTS_MAX).then_some(Action::Restart));
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Forward => {
                state.last_id += 1;
                state.awaited.insert(state.last_id);
                state.forwards.insert((state.start, state.last_id));
            }
            Action::Receive(request) => state.at_deputy.extend(state.forwards.take(&request)),
            Action::Decide(request @ (asker, _)) => {
                state.at_deputy.remove(&request);
                state.answers.extend((!self.checks_start || asker == state.start).then_some(request));
            }
            // The message carries only the number.
            Action::Hear(request @ (_, id)) => {
                state.answers.remove(&request);
                state.taken.extend(state.awaited.take(&id).map(|id| ((state.start, id), request)));
            }
            Action::Restart => {
                state = State { start: state.start + 1, at_deputy: state.at_deputy, ..State::default() };
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("own answers", |_, state: &State| state.taken.iter().all(|(own, decided)| own == decided)),
            Property::sometimes("an answer after a restart", |_, state: &State| {
                state.start > 0 && !state.taken.is_empty()
            }),
        ]
    }
}

#[test]
fn a_node_takes_only_the_answers_to_its_present_start_in_any_order_of_steps() {
    Restarts { checks_start: true }.checker().spawn_dfs().join().assert_properties();
}

#[test]
fn a_deputy_that_answers_any_start_gives_one_request_the_grant_of_another() {
    Restarts { checks_start: false }.checker().spawn_bfs().join().assert_any_discovery("own answers");
}
