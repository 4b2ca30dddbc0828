//! `status`: the cluster as one node sees it.

use folkmoot_client::view::{ClusterView, short, short_digest, state_word};
use folkmoot_contract::{CatchUpView, GateView, JoiningView, MemberView};
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, bytes, word};
use jiff::Timestamp;

pub async fn status(api: ApiArg, output: Output) -> Result<(), Error> {
    let view = api.client()?.cluster_view().await?;
    if output.json {
        return output.compact(&view);
    }
    output.line(Block(headline(&view)))?;
    if let Some(catch_up) = view.catch_up.as_ref().filter(|catch_up| catch_up.received_bytes > 0) {
        output.line(progress(catch_up))?;
    }
    if let Some(checkpoints) = &view.checkpoints {
        let age = checkpoints.last.as_ref().map_or("none yet".to_owned(), |last| format!("{} ago", ago(last.at)));
        output.line(format!("last verified checkpoint: {age}, in {}", checkpoints.destination))?;
        if let Some(name) = &checkpoints.shipper {
            // An outage does not change who the shipper is. The alert `checkpoint_failed` tells of that.
            output.line(format!("{name} is in charge of shipping the later changes there"))?;
        }
    }
    output.line(Block::from(members(&view.members)))?;
    if let Some(gate) = view.gate.as_ref().filter(|gate| !gate.open) {
        output.line(closed_gate(gate))?;
    }
    for peer in &view.incompatible {
        output.line(format!("refused {}: {}", peer.name, peer.reason))?;
    }
    for alert in &view.alerts {
        output.line(format!("alert {}, {} ago: {}", alert.kind, ago(alert.at), alert.text))?;
    }
    Ok(())
}

fn headline(view: &ClusterView) -> String {
    let away = view.members.iter().filter(|member| matches!(member.state.as_str(), "suspect" | "down"));
    // A new host can have the name of the lost host that it replaces. The id then tells them apart.
    let is_shared = |name: &str| view.members.iter().any(|other| other.name == name && other.state == "alive");
    let label = |member: &MemberView| match is_shared(&member.name) {
        true => format!("the other {} ({})", word(&member.name), short(&member.node)),
        false => word(&member.name).to_string(),
    };
    let away: Vec<_> = away.map(label).collect();
    let network = match view.partitioned {
        true => format!("cannot reach {}: down or cut off", away.join(", ")),
        false if !view.has_cluster() => {
            format!("has NO CLUSTER yet: it waits for a member, or for all hosts of its join string{}", joining(view))
        }
        false if view.lacks_data && view.catch_up.is_some() => String::from("has NO DATA yet: it is catching up"),
        false if view.lacks_data => String::from(
            "has NO DATA yet: it waits for a member that has the cluster's data. If no member has it, see \
             `folkmoot checkpoint rescue --help`",
        ),
        false if view.has_unlinked() => String::from("reaches all its peers"),
        false => String::from("reaches all members"),
    };
    format!(
        "{} ({}) {network}\nclock {}  state {}\n{} documents, {} cells, {} in memory",
        word(&view.name),
        short(&view.node),
        short_digest(&view.clock_digest),
        short_digest(&view.state_digest),
        view.documents,
        view.cells,
        bytes(view.bytes),
    )
}

pub(super) fn closed_gate(gate: &GateView) -> String {
    const NAMES_MAX: usize = 8;
    let names = Vec::from_iter(gate.waits_for.iter().take(NAMES_MAX).map(|name| word(name).to_string())).join(", ");
    let awaited = match gate.waits_for.len() {
        0 => String::from("a voter with a quorum"),
        1..=NAMES_MAX => format!("the upgrade of {names}"),
        count => format!("the upgrade of {names} and {} more", count - NAMES_MAX),
    };
    format!("the gate for new features is closed: it waits for {awaited}")
}

fn progress(catch_up: &CatchUpView) -> String {
    let received = bytes(catch_up.received_bytes);
    let Some(from) = &catch_up.from else { return format!("catching up: {received} so far, waiting for a link") };
    if let Some(percent) = catch_up.applied_percent {
        return format!("catching up from {}: all {received} have arrived, and {percent} % are applied", word(from));
    }
    let Some((left_bytes, left_ms)) = catch_up.left_bytes.zip(catch_up.left_ms) else {
        return format!("catching up from {}: {received} so far", word(from));
    };
    let total = catch_up.received_bytes.saturating_add(left_bytes).max(1);
    let percent = catch_up.received_bytes * 100 / total;
    let left = span(left_ms.div_ceil(1_000));
    format!("catching up from {}: {received} of about {} ({percent} %), about {left} left", word(from), bytes(total))
}

/// Lists the addresses through which the node tries to join a cluster. Shows the last error for each address.
fn joining(view: &ClusterView) -> String {
    let line = |seed: &JoiningView| match &seed.last_error {
        Some(error) => {
            // The transport's error starts with the address, because a peer can have several addresses.
            let error = error.strip_prefix(&format!("{}: ", seed.address)).unwrap_or(error);
            format!("\n  cannot join at {}: {}", word(&seed.address), word(error))
        }
        None => format!("\n  trying to join at {}", word(&seed.address)),
    };
    view.joining.iter().map(line).collect()
}

fn members(members: &[MemberView]) -> Table {
    let mut table = Table::new(["NAME", "NODE", "STATE", "HAS OUR WRITES", "REGION", "API", "ADDRESSES"]).wrap(&[6]);
    let mut members: Vec<&MemberView> = members.iter().collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    for member in members {
        let has = match (member.is_self, member.lacks_of_us) {
            (true, _) => String::from("this node"),
            _ if matches!(member.state.as_str(), "left" | "unlinked") => String::from("-"),
            (_, 0) => String::from("all"),
            (_, lacks) => format!("{} of {}", member.has_of_us, member.has_of_us + lacks),
        };
        let name = member.name.clone();
        let node = short(&member.node).to_owned();
        let state = state_word(&member.state).to_owned();
        table.add_row([name, node, state, has, member.region.clone(), member.api.clone(), member_addresses(member)]);
    }
    table
}

pub(super) fn member_addresses(member: &MemberView) -> String {
    format!("{}{}", address_list(&member.addresses), if member.behind_nat { " (behind NAT)" } else { "" })
}

/// Leaves out the node id at the end of each address. `--join` does not need it, and it would fill half a line.
pub(super) fn address_list(addresses: &[String]) -> String {
    let places = addresses.iter().map(|address| address.rsplit_once("/p2p/").map_or(address.as_str(), |(at, _)| at));
    places.collect::<Vec<_>>().join(" ")
}

/// Formats the time that has passed since `at_ms`.
pub(super) fn ago(at_ms: u64) -> String {
    span((Timestamp::now().as_millisecond() as u64).saturating_sub(at_ms) / 1_000)
}

pub(super) fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3_600),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::test_answers::{answer, answers};

    #[test]
    fn a_member_that_lacks_writes_shows_how_many_it_has() {
        let all = json!([
            { "node": "12D3KooWabcdef", "name": "oak", "state": "alive", "self": true },
            { "node": "12D3KooWuvwxyz", "name": "ash", "state": "alive", "has_of_us": 9, "region": "west" },
            { "node": "x", "name": "elm", "state": "down", "has_of_us": 7, "lacks_of_us": 2 },
            { "node": "y", "name": "yew", "state": "left", "lacks_of_us": 9 },
        ]);
        let text = members(&answers(all)).to_string();
        let rows: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(
            rows[1..],
            [
                "ash uvwxyz alive all west - -",
                "elm x unreachable 7 of 9 - - -",
                "oak abcdef alive this node - - -",
                "yew y left - - - -"
            ]
        );
    }

    #[test]
    fn the_headline_names_unreachable_members() {
        let view = json!({
            "node": "n", "name": "oak", "clock_digest": "c", "state_digest": "s", "partitioned": true, "cluster_id": "x",
            "members": [{ "node": "n", "name": "oak", "state": "alive" }, { "node": "e", "name": "elm", "state": "down" }],
        });
        let mut view: ClusterView = answer(view);
        assert!(headline(&view).starts_with("oak (n) cannot reach elm: down or cut off\n"));
        view.members[1].name = "oak".to_owned();
        assert!(headline(&view).starts_with("oak (n) cannot reach the other oak (e): "));
    }

    #[test]
    fn a_node_without_a_cluster_does_not_look_healthy() {
        let view = json!({
            "node": "n", "name": "oak", "clock_digest": "c", "state_digest": "s", "partitioned": false, "cluster_id": null,
            "joining": [{ "address": "/ip4/10.0.0.9/tcp/7118", "last_error": "Connection refused" }],
        });
        let text = headline(&answer(view));
        assert!(text.starts_with("oak (n) has NO CLUSTER yet"), "{text}");
        assert!(text.contains("\n  cannot join at /ip4/10.0.0.9/tcp/7118: Connection refused\n"), "{text}");
        assert!(!text.contains("reaches all"), "{text}");
    }
}
