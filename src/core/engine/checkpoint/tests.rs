//! Tests of chains, of damaged files, and of the registers in a checkpoint.

use std::sync::Arc;

use serde_json::{Value as Json, json};

use super::{
    Checkpoint, CheckpointChain, CheckpointError, CheckpointHeader, CheckpointMark, CheckpointSnapshot,
    ShippingBaseline, check_file,
};
use crate::crdt::Value;
use crate::document::{Edit, Write};
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::message::LISTED_MAX;
use crate::engine::paxos::{FieldsChange, QuorumReply, QuorumRequestId, QuorumResult, Registers};
use crate::engine::test_cluster::TestCluster;
use crate::engine::{CheckpointContents, Event};

fn settled(nodes: usize) -> TestCluster {
    let mut net = TestCluster::new(nodes);
    net.settle();
    net
}

fn take(
    net: &mut TestCluster,
    since: Option<&CheckpointMark>,
    registers: Option<Arc<Registers>>,
) -> CheckpointSnapshot {
    net.nodes[0].replica.checkpoint(since, registers, net.now).unwrap().finish()
}

fn documents(chain: &[&CheckpointSnapshot], prefix: &str) -> Json {
    let files: Vec<Vec<u8>> = chain.iter().map(|snapshot| snapshot.to_bytes()).collect();
    let header = CheckpointChain::of(&files).unwrap().verify().unwrap();
    let mut folded = Vec::new();
    CheckpointChain::of(&files).unwrap().merge_into_full(&header, |piece| folded.extend(piece)).unwrap();
    CheckpointContents::of(Checkpoint::load(&[folded]).unwrap()).documents(prefix).collect()
}

fn decide_host(net: &mut TestCluster, node: usize, name: &str, host: &str) {
    net.next_request += 1;
    let set = vec![("host".to_owned(), Some(Value::encode_json(&json!(host))))];
    let change = FieldsChange { set, ..FieldsChange::read(RequestId(net.next_request)) };
    net.nodes[node].replica.propose_fields_change(name, change, net.now);
    net.carry_out(node);
}

fn survey(net: &mut TestCluster, node: usize) -> Option<Arc<Registers>> {
    let asked = net.nodes[node].replica.read_registers(net.now);
    net.carry_out(node);
    net.run(3_000);
    let answer = outcome_of(net, node, asked).expect("every survey ends");
    if let Ok(QuorumReply::Registers(registers)) = answer { Some(registers) } else { None }
}

fn outcome_of(net: &TestCluster, node: usize, asked: QuorumRequestId) -> Option<QuorumResult> {
    net.nodes[node].events.iter().find_map(|event| match event {
        Event::Answered { id, outcome } if *id == asked => Some(outcome.as_ref().clone()),
        _ => None,
    })
}

/// Node 0 begins a survey of registers that it has missed, on links that let only control messages through.
fn congested_survey(ms: u64) -> (TestCluster, QuorumRequestId) {
    let mut net = settled(3);
    net.partition(&[0], &[1, 2]);
    (0..LISTED_MAX).for_each(|n| decide_host(&mut net, 1, &format!("vms/{n}"), "ash"));
    net.settle();
    net.heal();
    net.settle();
    let asked = net.nodes[0].replica.read_registers(net.now);
    net.carry_out(0);
    net.congest(&[1, 2], 0, ms);
    (net, asked)
}

#[test]
fn an_incremental_checkpoint_has_catch_ups_and_collected_deletions_but_not_the_rest() {
    let mut net = settled(2);
    (0..100).for_each(|n| net.put(0, &format!("still/{n}"), json!({ "text": "x".repeat(1_000) })));
    net.put(0, "notes/old", json!({ "n": 1 }));
    net.settle();
    let full = take(&mut net, None, None);
    net.partition(&[0], &[1]);
    net.write(1, "notes/old", Write::Delete);
    net.put(1, "notes/new", json!({ "n": 2 }));
    net.heal();
    net.run(12_000);
    assert!(net.replica(0).state().document("notes/old").is_none(), "the tombstones are collected");
    let _never_stored = take(&mut net, Some(&full.mark()), None);
    let next = take(&mut net, Some(&full.mark()), None);
    assert!(next.header.changed < 10, "{:?}", next.header);
    assert_eq!(documents(&[&full], "notes/"), json!({ "notes/old": { "n": 1 } }));
    assert_eq!(documents(&[&full, &next], "notes/"), json!({ "notes/new": { "n": 2 } }));
    net.nodes[0].replica.change_log.overflow();
    let after_overflow = take(&mut net, Some(&full.mark()), None);
    assert_eq!(after_overflow.header.changed, next.header.changed);
    assert_eq!(documents(&[&full, &after_overflow], "notes/"), json!({ "notes/new": { "n": 2 } }));
    assert!(matches!(Checkpoint::load(&[next.to_bytes()]), Err(CheckpointError::BrokenChain(_))));
    net.restart(0, None);
    assert_eq!(take(&mut net, Some(&next.mark()), None).header.parent, None, "a mark ends with its process");
}

#[test]
fn a_removed_field_is_news_once_whenever_its_tombstone_is_collected() {
    for is_seen_early in [false, true] {
        let mut net = settled(1);
        let mut baseline = ShippingBaseline::default();
        net.put(0, "notes/a", json!({ "kept": 1, "removed": 1 }));
        net.run(12_000);
        net.nodes[0].replica.has_changed_since(&mut baseline);
        net.write(0, "notes/a", Write::Edits(vec![Edit::Unset { field: "removed".into() }]));
        assert!(!is_seen_early || net.nodes[0].replica.has_changed_since(&mut baseline));
        net.run(12_000);
        assert_eq!(net.replica(0).state().counts().tombstones, 0);
        assert_eq!(net.nodes[0].replica.has_changed_since(&mut baseline), !is_seen_early);
    }
}

#[test]
fn every_changed_byte_and_every_cut_is_detected() {
    let snapshot = take(&mut settled(1), None, None);
    let file = snapshot.to_bytes();
    assert_eq!(CheckpointHeader::read(&file[..200]), Ok(snapshot.header));
    for at in 0..file.len() {
        let mut changed = file.clone();
        changed[at] ^= 1 << (at % 8);
        assert!(check_file(&changed[..], u64::MAX).is_err(), "byte {at}");
        assert!(CheckpointChain::of(&[&changed]).and_then(CheckpointChain::verify).is_err(), "byte {at}");
        assert!(Checkpoint::load(&[changed]).is_err(), "byte {at}");
        assert!(Checkpoint::load(&[&file[..at]]).is_err(), "cut at {at}");
    }
}

#[test]
fn a_survey_needs_a_majority_and_finds_decisions_that_this_voter_missed() {
    let mut net = settled(3);
    (0..2 * LISTED_MAX).for_each(|n| decide_host(&mut net, 0, &format!("vms/{n}"), "ash"));
    net.settle();
    net.partition(&[0], &[1, 2]);
    decide_host(&mut net, 1, "vms/99", "oak");
    assert_eq!(survey(&mut net, 0), None);
    net.heal_but(&[(0, 2)]);
    net.run(1_000);
    let registers = survey(&mut net, 0).unwrap();
    let accepted =
        |node| net.replica(node).consensus().acceptor().get("guard/vms/99").unwrap().accepted.clone().unwrap();
    assert_ne!(accepted(0), accepted(1));
    assert_eq!(registers["guard/vms/99"], accepted(1));
    assert_eq!(registers.keys().filter(|name| name.starts_with("guard/vms/")).count(), 2 * LISTED_MAX);
}

#[test]
fn voters_send_only_the_registers_that_differ() {
    let sent_bytes = |mut net: TestCluster| {
        net.settle();
        // These fill the first page. A voter may have another ballot for the set of voters, which is on the second.
        (0..LISTED_MAX).for_each(|n| decide_host(&mut net, 0, &format!("vms/{n}"), "ash"));
        net.settle();
        let before = net.sent_bytes;
        let asked = net.nodes[0].replica.read_registers(net.now);
        net.carry_out(0);
        net.drain_wires();
        let registers = net.nodes[0].events.iter().find_map(|event| match event {
            Event::Answered { id, outcome } if *id == asked => match outcome.as_ref() {
                Ok(QuorumReply::Registers(registers)) => Some(registers),
                _ => None,
            },
            _ => None,
        });
        assert_eq!(registers.unwrap().keys().filter(|name| name.starts_with("guard/vms/")).count(), LISTED_MAX);
        net.sent_bytes - before
    };
    // The ballot of one register has 48 bytes.
    assert!(sent_bytes(TestCluster::new(3)) < LISTED_MAX * 48 / 10);
}

#[test]
fn the_pages_of_a_survey_wait_behind_votes_and_the_survey_waits_for_them() {
    let (mut net, asked) = congested_survey(10_000);
    assert!(outcome_of(&net, 0, asked).is_none(), "the survey has ended before its pages could arrive");
    net.settle();
    let Some(Ok(QuorumReply::Registers(registers))) = outcome_of(&net, 0, asked) else { panic!("the survey failed") };
    assert_eq!(registers.keys().filter(|name| name.starts_with("guard/vms/")).count(), LISTED_MAX);
}

#[test]
fn a_survey_ends_although_its_links_stay_busy() {
    let (net, asked) = congested_survey(30_000);
    assert!(matches!(outcome_of(&net, 0, asked), Some(Err(_))));
}

#[test]
fn a_register_supplies_a_decision_that_the_document_lacks() {
    let mut net = settled(3);
    net.put(0, "vms/1", json!({}));
    net.settle();
    net.partition(&[0], &[1, 2]);
    decide_host(&mut net, 1, "vms/1", "oak");
    net.settle();
    let registers = survey(&mut net, 1);
    let full = take(&mut net, None, registers.clone());
    let same = take(&mut net, Some(&full.mark()), registers);
    let without = take(&mut net, Some(&same.mark()), None);
    assert_eq!(documents(&[&full, &same], "vms/")["vms/1"]["host"], "oak");
    assert_eq!(documents(&[&full, &same, &without], "vms/")["vms/1"]["host"], Json::Null);
}

#[test]
fn a_checkpoint_of_another_format_is_refused_by_its_number() {
    assert_eq!(CheckpointHeader::read(b"fkcp\x01"), Err(CheckpointError::OlderFormat(1)));
    assert_eq!(CheckpointHeader::read(b"fkcp\x08"), Err(CheckpointError::NewerFormat(8)));
}

#[test]
fn a_small_change_of_a_large_document_costs_few_pages_and_merged_changes_keep_each_version() {
    let mut net = settled(1);
    let mut fields: Json = (0..100).map(|n| (format!("f{n}"), format!("{n:03}").repeat(400))).collect();
    let mut chain = vec![take(&mut net, None, None)];
    let mut versions = Vec::new();
    for n in 0..4 {
        fields[format!("f{}", 30 * n)] = json!("y".repeat(3_000));
        net.write(0, "notes/large", crate::document::Write::Put(fields.as_object().unwrap().clone()).diff());
        net.run(100);
        chain.push(take(&mut net, Some(&chain[n].mark()), None));
        versions.push(json!({ "notes/large": fields }));
    }
    assert_eq!(documents(&Vec::from_iter(&chain), "notes/"), versions[3]);
    let files: Vec<_> = chain.iter().map(CheckpointSnapshot::to_bytes).collect();
    assert!(2 * files[3].len() < files[1].len(), "{} of {} bytes", files[3].len(), files[1].len());
    let merged = files[2..].concat();
    for (snapshot, version) in chain[2..].iter().zip(&versions[1..]) {
        assert_eq!(check_file(&merged[..], snapshot.header.at_ms).as_ref(), Ok(&snapshot.header));
        let mut read = CheckpointChain::of(&files[..2]).unwrap();
        read.push_changes(&merged, &snapshot.header.id).unwrap();
        assert_eq!(&Json::from_iter(CheckpointContents::of(read.load().unwrap()).documents("notes/")), version);
    }
}

#[test]
fn a_verification_notices_a_change_that_no_file_has() {
    let mut net = settled(1);
    net.put(0, "notes/a", json!({ "n": 1 }));
    let full = take(&mut net, None, None);
    net.put(0, "notes/a", json!({ "n": 2 }));
    let mut wrong = take(&mut net, None, None).mark();
    wrong.id.clone_from(&full.header.id);
    net.put(0, "notes/b", json!({ "n": 3 }));
    let files = [full.to_bytes(), take(&mut net, Some(&wrong), None).to_bytes()];
    assert!(matches!(CheckpointChain::of(&files).unwrap().verify(), Err(CheckpointError::Damaged { .. })));
}

#[test]
fn a_checkpoint_has_the_format_of_version_0_5_only_while_the_gate_is_closed() {
    let mut net = TestCluster::of_previous_level(2, Default::default());
    net.upgrade(0);
    net.settle();
    let full = take(&mut net, None, None);
    net.upgrade(1);
    net.settle();
    let files = [full.to_bytes(), take(&mut net, Some(&full.mark()), None).to_bytes()];
    assert!(files[0].starts_with(b"fkcp\x06") && files[1].starts_with(b"fkcp\x07"));
    let header = CheckpointChain::of(&files).unwrap().verify().unwrap();
    let mut merged = Vec::new();
    CheckpointChain::of(&files).unwrap().merge_into_full(&header, |piece| merged.extend(piece)).unwrap();
    assert!(merged.starts_with(b"fkcp\x07"));
}
