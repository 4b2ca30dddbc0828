//! Checks the ports of this host, and the connections to other hosts.

use folkmoot_contract::base::shell;
use folkmoot_contract::{ClusterView, MemberView};
use folkmoot_node::net::is_exposed;
use folkmoot_terminal::output::many;

use super::{AS_NODE_USER, NEW_JOIN_STRING};
use crate::doctor::finding::{Check, DoctorFinding};
use crate::doctor::gather::{Live, Port, PortState, Presence, Seed};
use crate::settings::NodeSettings;

const OPEN_THE_PORT: &str =
    "Start the node on that host, with the same version. Check its setting listen, and open its port in the firewalls";

pub fn port(Port { setting, address, state }: &Port, presence: &Presence) -> DoctorFinding {
    let check = Check(if *setting == "api" { "ports.api" } else { "ports.listen" });
    let who = format!("`ss -ltnp sport = :{}` names the process", address.port());
    match state {
        PortState::Served => check.ok(format!("this node listens on {address}")),
        PortState::Free | PortState::Taken if matches!(presence, Presence::Runs { .. }) => check.warning(
            format!("the node runs, but does not listen on {address}"),
            format!("Give the doctor the same settings as the node. If you have changed {setting}, restart the node"),
        ),
        PortState::Free => check.ok(format!("{address} is free")),
        PortState::Taken => check.failure(
            format!("another process listens on {address}"),
            format!("{who}. If it is your node, give the doctor its settings. Otherwise stop it, or change {setting}"),
        ),
        PortState::InUse => check.unknown(format!("a process listens on {address}; it may be this node"), AS_NODE_USER),
        PortState::Unusable(error) => check.failure(
            format!("cannot listen on {address}: {error}"),
            format!("Set {setting} to an address of this host, with a port above 1023"),
        ),
    }
}

/// A running node reports its real addresses, which may differ from the settings.
pub fn loopback(settings: &NodeSettings, view: Option<&ClusterView>) -> Option<DoctorFinding> {
    let own = view.and_then(|view| view.members.iter().find(|member| member.is_self && !member.addresses.is_empty()));
    let addresses = own.map_or(&settings.listen, |own| &own.addresses);
    (!addresses.iter().any(|address| is_exposed(address))).then(|| {
        Check("ports.loopback").warning(
            "the node listens only on loopback, so other hosts cannot connect to it",
            "For a cluster of several hosts, set listen = [\"0.0.0.0:7118\"]",
        )
    })
}

pub fn seed(Seed { address, reached }: &Seed) -> DoctorFinding {
    let check = Check("ports.join");
    match reached {
        Ok(()) => check.ok(format!("{address} accepts connections")),
        Err(error) => check.warning(format!("cannot connect to {address}: {error}"), OPEN_THE_PORT),
    }
}

pub fn members(live @ Live { view, peers, key, .. }: &Live) -> Vec<DoctorFinding> {
    // The other members and their ports are fine. The alert `key_rotated` has the fix.
    if live.has_old_key() {
        return Vec::new();
    }
    let check = Check("ports.members");
    let diagnose = |member: &MemberView| {
        let name = &member.name;
        let peer = peers.iter().flatten().find(|peer| peer.node == member.node);
        let error = peer.and_then(|peer| peer.last_error.as_deref()).unwrap_or("it does not answer");
        let if_lost = format!("If the host is lost, replace it, or run `folkmoot members rm {}`", shell::operand(name));
        match member.state.as_str() {
            "alive" | "left" | "unlinked" => peer.filter(|peer| peer.lagging).map(|_| {
                let text = format!("{name} is slow: it lacks {} of this node", many(member.lacks_of_us, "write"));
                check.warning(text, format!("Run the doctor on {name}, and check the network between the hosts"))
            }),
            _ if view.incompatible.iter().any(|peer| peer.node == member.node) => {
                Some(check.warning(format!("cannot reach {name}: it is incompatible"), "See `versions.members`"))
            }
            // Its end is normal. An eviction would rotate the key for nothing.
            _ if member.ephemeral => Some(check.ok(format!("the ephemeral member {name} is gone, and will expire"))),
            _ if key.as_ref().is_some_and(|key| key.is_missed_by(&member.node)) => Some(check.warning(
                format!("cannot reach {name}: it has missed a rotation of the cluster key"),
                format!("{NEW_JOIN_STRING}. {if_lost}"),
            )),
            _ if view.members.iter().any(|other| other.name == *name && other.state == "alive") => Some(check.warning(
                format!("cannot reach the old node of {name}, and a new node has the same name"),
                "Wait until the new node has replaced the old one. A majority of the voters must run",
            )),
            _ => Some(check.warning(format!("cannot reach {name}: {error}"), format!("{OPEN_THE_PORT}. {if_lost}"))),
        }
    };
    let mut findings: Vec<DoctorFinding> =
        view.members.iter().filter(|member| !member.is_self).filter_map(diagnose).collect();
    for seed in &view.joining {
        let error = seed.last_error.as_deref().unwrap_or("no member has admitted this node yet");
        let error = error.strip_prefix(&format!("{}: ", seed.address)).unwrap_or(error);
        let fix =
            if seed.last_error.is_some() { OPEN_THE_PORT } else { "Start all hosts of the join string, and wait" };
        findings.push(check.warning(format!("cannot join at {}: {error}", seed.address), fix));
    }
    if findings.is_empty() && view.has_cluster() {
        let all = if view.has_unlinked() { "all its peers" } else { "all members" };
        findings.push(check.ok(format!("this node reaches {all} ({})", view.alive())));
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::node::tests::{config, key, live};
    use super::*;
    use crate::doctor::finding::Level;

    #[test]
    fn a_port_must_be_free_before_a_start_and_served_after_it() {
        let diagnose =
            |state, presence| port(&Port { setting: "api", address: ([0; 4], 7117).into(), state }, presence);
        let runs = Presence::Runs { pid: Some(7) };
        diagnose(PortState::Free, &Presence::New).assert(Level::Ok, &["free"]);
        diagnose(PortState::Taken, &Presence::Stopped).assert(Level::Failure, &["sport = :7117"]);
        diagnose(PortState::Unusable("no such address".to_owned()), &Presence::New)
            .assert(Level::Failure, &["no such"]);
        diagnose(PortState::Served, &runs).assert(Level::Ok, &["this node"]);
        diagnose(PortState::Free, &runs).assert(Level::Warning, &["restart"]);
        diagnose(PortState::InUse, &runs).assert(Level::Unknown, &[]);
    }

    #[test]
    fn the_addresses_of_a_running_node_override_the_setting() {
        loopback(&config("").settings, None).unwrap().assert(Level::Warning, &["0.0.0.0:7118"]);
        assert!(loopback(&config("listen = '/ip4/0.0.0.0/tcp/1'").settings, None).is_none());
        let open = live(json!([{ "self": true, "addresses": ["/ip4/10.0.0.5/tcp/1"] }]), json!([]));
        assert!(loopback(&config("").settings, Some(&open.view)).is_none());
    }

    #[test]
    fn members_that_are_down_or_slow_are_named() {
        let member = |name: &str, state: &str| json!({ "node": name, "name": name, "state": state, "lacks_of_us": 9 });
        let all = json!([member("a", "down"), member("b", "alive"), member("c", "alive"), member("d", "left")]);
        let findings =
            members(&live(all, json!([{ "node": "a", "last_error": "refused" }, { "node": "b", "lagging": true }])));
        findings[0].assert(Level::Warning, &["cannot reach a: refused", "members rm a"]);
        findings[1].assert(Level::Warning, &["b is slow", "9 writes"]);
        assert_eq!(findings.len(), 2);
        members(&live(json!([member("c", "alive"), member("e", "unlinked")]), json!([])))[0].assert(Level::Ok, &[]);
        let ended = json!([{ "name": "e", "state": "down", "ephemeral": true }]);
        members(&live(ended, json!([])))[0].assert(Level::Ok, &["ephemeral member e"]);
        let rotated = Live { key: Some(key(2)), ..live(json!([member("a", "down")]), json!([])) };
        members(&rotated)[0].assert(Level::Warning, &["cannot reach a", "missed a rotation", "folkmoot invite"]);
    }
}
