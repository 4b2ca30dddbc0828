//! Checks the settings, the state, the quorum and the alerts of the node.

use std::collections::BTreeMap;

use folkmoot_contract::{AlertSeverity, AlertView, ClusterKey, Voters};
use folkmoot_node::JoinSetting;

use super::AS_NODE_USER;
use crate::config::Config;
use crate::doctor::finding::{Check, DoctorFinding, Level};
use crate::doctor::gather::{Live, Presence, Probe, Process, Silence};

const ASK_AGAIN: &str = "Run the doctor again";

pub fn settings(config: &Config, has_key: &Probe<bool>, presence: &Presence) -> DoctorFinding {
    let check = Check("settings");
    // The origin of a setting from a file is `PATH:LINE`.
    let file = config.given.values().find_map(|given| given.origin.rsplit_once(':'));
    let source = file.map_or("no settings file", |(path, _)| path);
    let text = format!(
        "node {} with the data directory {} ({source})",
        config.settings.name,
        config.settings.data_dir.display()
    );
    match has_key {
        // This user cannot read the data directory either, so the node runs as another user.
        Err(error) if matches!(presence, Presence::Unknown(_)) && error.contains("Permission denied") => {
            check.unknown(error, AS_NODE_USER)
        }
        Err(error) => check.failure(error, "Correct the file or the setting. If permission is denied, use sudo"),
        Ok(_) if config.settings.insecure => check.warning(
            format!("{text}. With insecure = \"on\", anyone who reaches the node can read and write"),
            "Remove the setting insecure, unless this is a test network",
        ),
        Ok(_) => check.ok(text),
    }
}

pub fn bad_api_variable() -> DoctorFinding {
    Check("settings").warning(
        "FOLKMOOT_API is not a listen address, so the doctor ignores it. `folkmoot run` would refuse it",
        "Do not set this value for the node. A listen address looks like 127.0.0.1:7117",
    )
}

/// A running node does not need its join string. So nobody would notice a missing or old one until the disk is lost.
pub fn join_string(joins: &[JoinSetting], key: &ClusterKey) -> Option<DoctorFinding> {
    let check = Check("settings.join");
    if joins.is_empty() && key.members.len() > 1 {
        return Some(check.warning(
            "the settings have no join string. If this host loses its disk, it may create a second cluster",
            "Set join_file, and write the output of `folkmoot invite` into that file",
        ));
    }
    let is_old = |join: &JoinSetting| matches!(join, JoinSetting::String(string) if string.key_number() < key.number);
    joins.iter().any(is_old).then(|| {
        check.warning(
            "the join string has an old cluster key. If this host loses its disk, it cannot join again",
            "Replace the string with the output of `folkmoot invite`. With the package, it is in /etc/folkmoot/join",
        )
    })
}

pub fn state(presence: &Presence, process: &Probe<Process>, live: &Result<Live, Silence>) -> DoctorFinding {
    let check = Check("node");
    let process = process.as_ref().ok().and_then(|process| Some((process.pid?, process.is_paused)));
    match (live, presence, process) {
        (Ok(live), ..) => {
            check.ok(format!("{} runs, and was started {} s ago", live.view.name, live.view.uptime_ms / 1_000))
        }
        (Err(Silence::Denied), ..) => check.unknown("the node answers only through its Unix socket", AS_NODE_USER),
        (_, Presence::Unknown(reason), _) => {
            check.unknown(format!("cannot tell if the node runs: {reason}"), AS_NODE_USER)
        }
        (_, Presence::New, _) => check.ok("no node has used this data directory yet"),
        (Err(Silence::NotRunning), ..) => check.warning(
            "the node is stopped",
            "Start it, for example with `sudo systemctl start folkmoot`. `journalctl -u folkmoot` says why it stopped",
        ),
        (_, _, Some((pid, true))) => {
            check.failure(format!("process {pid} is paused"), format!("Run `kill -CONT {pid}`"))
        }
        (Err(Silence::NoAnswer(error)), ..) => check.failure(
            format!("the node runs, but does not answer: {error}"),
            "If it has just started, wait until it has read its store. Otherwise run `folkmoot doctor bundle`, and \
             restart the node",
        ),
    }
}

pub fn failed(reason: &str) -> DoctorFinding {
    Check("node").failure(
        format!("the last run of the service has failed: {reason}"),
        "Remove the cause, and run `sudo systemctl restart folkmoot`. `journalctl -u folkmoot` has the details",
    )
}

pub fn ready(not_ready: &Probe<Option<String>>, lacks_data: bool) -> DoctorFinding {
    let check = Check("cluster.ready");
    let fix = match lacks_data {
        true => "Wait for a member that has the data. If no member has it, read `folkmoot checkpoint rescue --help`",
        false if matches!(not_ready, Ok(Some(reason)) if reason.contains("not a member")) => {
            "To finish a departure, repeat `folkmoot members leave --yes`. To rejoin, restart the node with a join \
             string"
        }
        false => "Fix the other findings. If the node is catching up, wait until it has finished",
    };
    match not_ready {
        Ok(None) => check.ok("the node is ready for requests"),
        Ok(Some(reason)) => check
            .failure(format!("the node is not ready: {}", reason.trim_end_matches(": ask another node, or wait")), fix),
        Err(error) => check.unknown(error, ASK_AGAIN),
    }
}

/// Skips the check if the node has no cluster yet, lacks its data, or has an old key. In these cases no voter has to be
/// lost, and the advice for lost voters is wrong.
pub fn quorum_of(live: &Live) -> Option<DoctorFinding> {
    (live.view.has_cluster() && !live.view.lacks_data && !live.has_old_key()).then(|| quorum(&live.voters))
}

fn quorum(voters: &Probe<Voters>) -> DoctorFinding {
    let check = Check("cluster.quorum");
    match voters.as_ref().map(|voters| (voters.quorum, voters.voters.len())) {
        Ok((false, _)) => check.failure(
            "this node reaches no majority of the voters, so it grants no locks or VMs, and only offline tasks",
            "Start the other hosts, and connect them. If most voters are lost for good, read `folkmoot members recover \
             --help`",
        ),
        Ok((true, 2)) => check.warning("there are two voters, so both must run to grant a lock", "Add a third host"),
        Ok((true, count)) => check.ok(format!("this node reaches a majority of the voters ({count})")),
        Err(error) => check.unknown(error, ASK_AGAIN),
    }
}

/// Reports the latest firing alert of each kind.
pub fn alerts(alerts: &[AlertView]) -> Vec<DoctorFinding> {
    let check = Check("cluster.alerts");
    let latest: BTreeMap<&str, &AlertView> = alerts.iter().map(|alert| (alert.kind.as_str(), alert)).collect();
    let diagnose = |alert: &&AlertView| {
        let at = jiff::Timestamp::from_second((alert.at / 1_000).cast_signed()).unwrap_or_default();
        check.problem(level(alert), format!("{} at {at}: {}", alert.kind, alert.text), alert.advice.as_str())
    };
    if latest.is_empty() { vec![check.ok("no alert fires")] } else { latest.values().map(diagnose).collect() }
}

/// An alert is a failure if the problem stays until somebody acts. Other alerts may be about the past.
fn level(alert: &AlertView) -> Level {
    match (alert.kind.as_str(), alert.severity) {
        ("diverged", _) => Level::Warning,
        ("checkpoint_failed" | "history_failed", _) | (_, AlertSeverity::Critical) => Level::Failure,
        _ => Level::Warning,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::path::Path;

    use folkmoot_node::JoinString;
    use serde_json::{Value, from_value, json};

    use super::super::ports::members;
    use super::*;
    use crate::config::{defaults, from_file, resolve};
    use crate::settings::Layer;
    use crate::test_answers::{answer, answers};

    pub fn config(file: &str) -> Config {
        let file = from_file(Path::new("f.toml"), file).unwrap();
        resolve(defaults("h1", Path::new("/d")), file, Layer::new(), Layer::new()).unwrap()
    }

    pub fn live(members: Value, peers: Value) -> Live {
        let view = json!({
            "node": "me", "cluster_id": "c", "version": "1.0.0", "members": members,
            "clock_digest": "", "state_digest": "",
        });
        let view = answer(view);
        let peers = Ok(answers(peers));
        Live { view, peers, voters: Err(String::new()), key: None, not_ready: Ok(None), offsets: Vec::new() }
    }

    /// The member `a` has key 1.
    pub fn key(number: u64) -> ClusterKey {
        let members = json!([{ "node": "a", "name": "a", "number": 1 }]);
        from_value(json!({ "number": number, "fingerprint": "", "members": members })).unwrap()
    }

    #[test]
    fn a_join_string_from_before_a_rotation_is_a_warning() {
        let string = JoinString::for_new_cluster(&["/dns/a/tcp/1".into(), "/dns/b/tcp/1".into()]).unwrap();
        let number = string.key_number();
        let joins = [JoinSetting::String(string)];
        assert!(join_string(&joins, &key(number)).is_none());
        join_string(&joins, &key(number + 1)).unwrap().assert(Level::Warning, &["old cluster key", "invite"]);
    }

    #[test]
    fn only_a_single_node_needs_no_join_string() {
        let mut key = key(1);
        assert!(join_string(&[], &key).is_none());
        key.members.push(key.members[0].clone());
        join_string(&[], &key).unwrap().assert(Level::Warning, &["second cluster", "join_file"]);
    }

    #[test]
    fn a_node_with_an_old_key_is_not_told_to_evict_or_to_recover() {
        let mut live = live(json!([{ "node": "a", "name": "a", "state": "down" }]), json!([]));
        assert!(quorum_of(&live).is_some() && !members(&live).is_empty());
        live.view.alerts = vec![alert("key_rotated", "")];
        assert!(quorum_of(&live).is_none() && members(&live).is_empty());
        alerts(&live.view.alerts)[0].assert(Level::Failure, &["/etc/folkmoot/join"]);
    }

    #[test]
    fn a_host_that_is_being_replaced_is_not_told_to_evict_itself() {
        let nodes = [("old", "down"), ("new", "alive")];
        let nodes = nodes.map(|(node, state)| json!({ "node": node, "name": "h1", "state": state }));
        members(&live(json!(nodes), json!([])))[0].assert(Level::Warning, &["has replaced the old one"]);
    }

    #[test]
    fn the_finding_about_the_settings_names_their_file() {
        let denied = Err("Permission denied".to_owned());
        let stranger = Presence::Unknown(String::new());
        settings(&config(""), &denied, &stranger).assert(Level::Unknown, &["as root"]);
        let settings = |config: &Config, has_key: &Probe<bool>| settings(config, has_key, &Presence::Stopped);
        settings(&config(""), &denied).assert(Level::Failure, &["denied"]);
        settings(&config("name = 'h2'"), &Ok(false)).assert(Level::Ok, &["h2", "(f.toml)"]);
        settings(&config("insecure = true"), &Ok(false)).assert(Level::Warning, &["insecure"]);
        settings(&config(""), &Err("bad key".to_owned())).assert(Level::Failure, &["bad key"]);
    }

    #[test]
    fn a_silent_node_is_a_failure_only_if_it_certainly_runs() {
        let runs = Presence::Runs { pid: Some(7) };
        let hangs = Silence::NoAnswer("late".to_owned());
        let diagnose = |presence: &Presence, is_paused, silence: &Silence| {
            state(presence, &Ok(Process { pid: Some(7), is_paused, ..Process::default() }), &Err(silence.clone()))
        };
        diagnose(&runs, false, &hangs).assert(Level::Failure, &["late", "doctor bundle"]);
        diagnose(&runs, true, &hangs).assert(Level::Failure, &["kill -CONT 7"]);
        diagnose(&runs, false, &Silence::Denied).assert(Level::Unknown, &["as root"]);
        diagnose(&Presence::Unknown("denied".to_owned()), false, &hangs).assert(Level::Unknown, &["denied"]);
        diagnose(&Presence::Stopped, false, &Silence::NotRunning).assert(Level::Warning, &["systemctl start"]);
        diagnose(&Presence::New, false, &Silence::NotRunning).assert(Level::Ok, &[]);
    }

    #[test]
    fn a_node_without_a_quorum_or_that_is_not_ready_is_a_failure() {
        let diagnose = |has: bool, count: usize| {
            let voters = json!({
                "version": 1, "voters": vec!["n"; count], "names": {},
                "changing": false, "is_voter": true, "quorum": has,
            });
            quorum(&Ok(from_value(voters).unwrap()))
        };
        diagnose(false, 3).assert(Level::Failure, &["members recover"]);
        diagnose(true, 2).assert(Level::Warning, &["third host"]);
        diagnose(true, 3).assert(Level::Ok, &[]);
        ready(&Ok(Some("catching up".to_owned())), false).assert(Level::Failure, &["catching up"]);
        ready(&Err("late".to_owned()), false).assert(Level::Unknown, &["late"]);
    }

    #[test]
    fn a_node_without_data_is_told_to_rescue_and_not_to_recover() {
        let mut live = live(json!([]), json!([]));
        live.view.lacks_data = true;
        assert!(quorum_of(&live).is_none());
        ready(&Ok(Some("catching up".to_owned())), true).assert(Level::Failure, &["checkpoint rescue"]);
    }

    #[test]
    fn the_latest_alert_of_each_kind_is_reported() {
        let raised = [("skewed", "old"), ("cloned", "twice"), ("skewed", "new")];
        let findings = alerts(&raised.map(|(kind, text)| alert(kind, text)));
        assert_eq!(findings.len(), 2);
        findings[0].assert(Level::Failure, &["twice", "Stop one"]);
        findings[1].assert(Level::Warning, &["new", "time service"]);
        alerts(&[])[0].assert(Level::Ok, &[]);
    }

    fn alert(kind: &str, text: &str) -> AlertView {
        let built_in = folkmoot_fleet::alerts::BUILT_INS.iter().find(|built_in| built_in.kind == kind).unwrap();
        answer(json!({ "kind": kind, "text": text, "severity": built_in.severity, "advice": built_in.advice }))
    }
}
