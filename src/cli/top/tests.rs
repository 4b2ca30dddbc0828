use std::time::{Duration, Instant};

use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::buffer::Buffer;
use ratatui::style::Color;
use serde_json::{Value, json};

use super::state::{Snapshot, State};
use super::view::View;
use crate::test_answers::answer;

fn member(name: &str, state: &str, written: u64, lacks: [u64; 3]) -> Value {
    let missing: u64 = lacks.iter().sum();
    json!({
        "node": name, "name": name, "state": state, "self": name == "ash", "written": written,
        "missing": missing, "behind": missing > 100, "lacks": lacks, "lacks_of_former": 0,
        "addresses": [], "version": "0.2.0", "voter": true,
    })
}

fn snapshot(members: Vec<Value>, alerts: Value, conflicts: Value) -> Snapshot {
    let writes: u64 = members.iter().filter_map(|member| member["written"].as_u64()).sum();
    let lag = json!({ "writes": writes, "members": members, "writers": [0, 1, 2], "not_ready": [] });
    let lag = serde_json::from_value(lag).unwrap();
    let alerts = answer(alerts);
    let conflicts = serde_json::from_value(conflicts).unwrap();
    let api = "here".to_owned();
    Snapshot { api, findings: Vec::new(), lag, quorum: true, alerts, conflicts, more_conflicts: false }.evaluated()
}

fn whole() -> Snapshot {
    let members = ["ash", "elm", "oak"].map(|name| member(name, "alive", 100, [0; 3]));
    snapshot(members.to_vec(), json!({ "health": { "score": 100 } }), json!([]))
}

/// `name` is the unreachable member. The alert and the conflict also contain it.
fn split(name: &str) -> Snapshot {
    let members = vec![
        member("ash", "alive", 300, [0; 3]),
        member("elm", "alive", 500, [2, 0, 0]),
        member(name, "down", 100, [200, 400, 0]),
    ];
    let alerts = json!([
        { "kind": "partition", "state": "firing", "severity": "warning", "text": format!("cannot reach {name}") },
        { "kind": "lag", "state": "pending", "severity": "warning", "text": "does not fire yet" },
    ]);
    let conflict = json!({
        "id": "c1", "document": format!("vms/{name}"), "field": "host", "class": "semantic", "severity": "warning",
        "status": "open", "score": 1, "why": "",
    });
    snapshot(members, json!({ "health": { "score": 90 }, "alerts": alerts }), json!([conflict]))
}

fn draw(view: &mut View, state: &State, now: Instant, (width, height): (u16, u16)) -> Buffer {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| view.draw(frame, state, now)).unwrap().buffer.clone()
}

/// The lines of the screen, with one space between words.
fn lines(buffer: &Buffer) -> Vec<String> {
    let rows = buffer.content.chunks(buffer.area.width.into());
    let rows = rows.map(|row| row.iter().map(|cell| cell.symbol()).collect::<String>());
    rows.map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
}

#[track_caller]
fn check(state: &State, now: Instant, size: (u16, u16), expected: &[&str]) -> String {
    let lines = lines(&draw(&mut View::new(true), state, now, size));
    for line in expected {
        assert!(lines.iter().any(|shown| shown == line), "no line `{line}` in {lines:#?}");
    }
    lines.join("\n")
}

#[test]
fn a_partition_shows_who_lacks_what_with_rates_alerts_and_conflicts() {
    let start = Instant::now();
    let mut state = State::new(whole(), start);
    check(&state, start, (80, 24), &["The fleet is whole", "Health 100 of 100", "ash alive 0 ? - 0 0"]);
    let now = start + Duration::from_secs(2);
    state.update(Ok(split("oak")), now);
    let expected = [
        "oak is unreachable",
        "1 conflict waits for a decision",
        "Health 90 of 100",
        "Writes per second 300 █ peak 300",
        "Largest lag 600 ▁█ peak 600",
        "MEMBER STATE MISSING WRITES/S ash elm oak",
        "oak unreachable 600 ? 200 400 -",
        "elm alive 2 200 2 - ?",
        "partition cannot reach oak",
        "open vms/oak · host c1",
    ];
    assert!(!check(&state, now, (80, 30), &expected).contains("does not fire yet"));
    check(&state, now, (30, 10), &["oak is unreachable", "oak unreachable 600"]);
}

#[test]
fn a_burst_of_heartbeats_in_every_other_second_is_a_steady_rate() {
    let start = Instant::now();
    let mut state = State::new(whole(), start);
    for second in 1..=7 {
        let mut snapshot = whole();
        snapshot.lag.writes += second / 2 * 10;
        state.update(Ok(snapshot), start + Duration::from_secs(second));
    }
    assert_eq!(Vec::from(state.rates)[3..], [5; 4]);
}

#[test]
fn old_data_is_never_shown_as_a_whole_fleet() {
    let start = Instant::now();
    let mut state = State::new(whole(), start);
    let later = start + Duration::from_secs(7);
    let old = "This data is 7 s old. The state of the fleet is unknown";
    assert!(!check(&state, later, (80, 24), &[old]).contains("whole"), "the node hangs");
    state.update(Err("refused".to_owned()), start);
    let shown = check(&state, start, (80, 24), &["Cause: refused. This command keeps trying."]);
    assert!(shown.contains("OLD DATA") && !shown.contains("whole"), "{shown}");
    state.update(Ok(whole()), later);
    assert!(!check(&state, later, (80, 24), &["The fleet is whole"]).contains("OLD"));
}

#[test]
fn another_node_begins_new_charts_under_its_own_address() {
    let start = Instant::now();
    let mut state = State::new(whole(), start);
    let now = start + Duration::from_secs(1);
    state.update(Ok(Snapshot { api: "there".to_owned(), ..split("oak") }), now);
    check(&state, now, (80, 24), &["folkmoot top · ash · there live", "Writes per second ? peak 0"]);
}

#[test]
fn names_cannot_control_the_terminal_at_any_size() {
    let now = Instant::now();
    let state = State::new(split("\u{1b}[2J\n\u{202e}日本語"), now);
    check(&state, now, (120, 30), &["\\u001b[2J\\n\\u202e日 本 語 is unreachable"]);
    for size in [0, 1, 2, 5, 19, 20, 60, 61].into_iter().flat_map(|width| [0, 1, 3, 8, 20].map(|it| (width, it))) {
        let buffer = draw(&mut View::new(true), &state, now, size);
        assert!(buffer.content.iter().all(|cell| !cell.symbol().contains(['\u{1b}', '\n', '\u{202e}'])), "{size:?}");
    }
}

#[test]
fn a_large_fleet_shows_its_problems_first_and_scrolls() {
    let mut members: Vec<_> = (0..198).map(|n| member(&format!("host-{n}"), "unlinked", 0, [0; 3])).collect();
    members.extend([member("ash", "alive", 0, [0; 3]), member("slow", "alive", 0, [500, 0, 0])]);
    let now = Instant::now();
    let state = State::new(snapshot(members, json!({}), json!([])), now);
    check(&state, now, (30, 8), &["slow is behind", "slow behind 500", "1 to 2 of 200 members"]);
    let mut view = View::new(true);
    view.first_row = usize::MAX;
    let shown = lines(&draw(&mut view, &state, now, (80, 24))).join("\n");
    assert!(shown.contains("host-197 unlinked") && shown.contains("to 200 of 200") && view.first_row < 200, "{shown}");
}

#[test]
fn no_colour_leaves_the_same_words() {
    let now = Instant::now();
    let state = State::new(split("oak"), now);
    let [coloured, plain] = [true, false].map(|colour| draw(&mut View::new(colour), &state, now, (80, 24)));
    assert!(coloured.content.iter().any(|cell| cell.fg == Color::Red));
    assert!(plain.content.iter().all(|cell| cell.fg == Color::Reset));
    assert_eq!(lines(&coloured), lines(&plain));
}
