//! Runs all checks.

use super::{clock, disk, limits, node, owners, ports, regions, versions};
use crate::doctor::finding::{Check, DoctorFinding, Report};
use crate::doctor::gather::{Facts, Live, NodeFacts, Silence};

pub fn diagnose(facts: &Facts) -> Report {
    let synchronized = clock::synchronized(&facts.host.is_synchronized);
    let findings = match &facts.node {
        Ok(node) if node.is_other_node => of_other_node(node, synchronized),
        Ok(node) => of_node(node, synchronized),
        Err(error) => vec![
            Check("settings")
                .failure(error, "Correct the settings, or repair the mount. If permission is denied, use sudo"),
            synchronized,
            Check("node").unknown("all other checks need the settings", "Run the doctor again with valid settings"),
        ],
    };
    Report { findings }
}

fn of_node(facts: &NodeFacts, synchronized: DoctorFinding) -> Vec<DoctorFinding> {
    let NodeFacts { config, has_key, presence, process, files, sync_ms, live, .. } = facts;
    let settings = &config.settings;
    let view = live.as_ref().ok().map(|live| &live.view);
    let state = facts.failure.as_deref().map_or_else(|| node::state(presence, process, live), node::failed);
    let mut findings = vec![node::settings(config, has_key, presence), state, synchronized];
    findings.extend(facts.has_bad_api_variable.then(node::bad_api_variable));
    findings.extend(live.iter().flat_map(|live| node::join_string(&settings.join, live.key.as_ref()?)));
    findings.extend(live.iter().flat_map(|live| clock::skew(&live.offsets, settings.max_clock_skew.0)));
    match files {
        Ok(files) => {
            findings.push(disk::space(&files.mount, settings.checkpoint_to.is_none() || files.shares_mount()));
            findings.push(disk::file_system(&files.mount, settings.store.name()));
            findings.extend(owners::diagnose(files));
            findings.extend([disk::sync(sync_ms), disk::checkpoints(settings, files, facts.has_read_only_checkpoints)]);
            findings.extend(disk::damaged_stores(files));
        }
        Err(error) => findings.push(Check("disk").failure(
            format!("cannot inspect {}: {error}", settings.data_dir.display()),
            "Check the disk and its mount. `dmesg` shows errors of disks",
        )),
    }
    findings.extend(facts.ports.iter().map(|port| ports::port(port, presence)));
    findings.extend(ports::loopback(settings, view));
    findings.extend(facts.seeds.iter().map(ports::seed));
    findings.extend(live.iter().flat_map(ports::members));
    findings.push(limits::open_files(process, view.map_or(0, |view| view.members.len())));
    findings.push(limits::memory(process, presence, view.map(|view| view.bytes)));
    findings.extend(view.map(|view| versions::node(&view.version)));
    findings.extend((!presence.is_absent()).then(|| versions::program(process)));
    findings.extend(live.iter().flat_map(versions::members));
    findings.extend(files.iter().map(|files| versions::store(&files.format, settings.store.name(), has_key, presence)));
    findings.extend(of_cluster(live));
    findings
}

/// The files, the ports and the process of the settings say nothing about this node. So only its answers count.
fn of_other_node(
    NodeFacts { config, presence, process, live, .. }: &NodeFacts,
    synchronized: DoctorFinding,
) -> Vec<DoctorFinding> {
    let settings = &config.settings;
    let skipped = Check("settings").unknown(
        "the doctor checks only the answers of the named node, and not its disk, ports and limits",
        "To check them, run the doctor on the host of that node, with the same --config, --data-dir and other \
         flags as the node",
    );
    let state = match live {
        Err(Silence::Denied) => Check("node").unknown(
            "the named node refuses the requests",
            "Use its https:// URL, and put the client string of an admin token in FOLKMOOT_CONNECT",
        ),
        Err(Silence::NoAnswer(error)) => Check("node").failure(
            format!("cannot ask the named node: {error}"),
            "Check the address and FOLKMOOT_CONNECT, or run the doctor on the host of that node",
        ),
        _ => node::state(presence, process, live),
    };
    let mut findings = vec![skipped, state, synchronized];
    if let Ok(live) = live {
        findings.extend(clock::skew(&live.offsets, settings.max_clock_skew.0));
        findings.extend(ports::members(live));
        findings.push(versions::node(&live.view.version));
        findings.extend(versions::members(live));
    }
    findings.extend(of_cluster(live));
    findings
}

fn of_cluster(live: &Result<Live, Silence>) -> Vec<DoctorFinding> {
    let mut findings = Vec::new();
    match live {
        Ok(live) => {
            findings.push(node::ready(&live.not_ready, live.view.has_cluster() && live.view.lacks_data));
            findings.extend(node::quorum_of(live));
            findings.extend(live.voters.iter().filter_map(|it| regions::spread(&live.view.members, &it.voters)));
            findings.extend(node::alerts(&live.view.alerts));
        }
        Err(_) => findings.push(Check("cluster").unknown(
            "the quorum, the alerts, and the clocks and versions of the members need an answer from the node",
            "Run the doctor again when the node answers",
        )),
    }
    findings
}
