//! A model of the fold: two clusters make the same writes, and only one of them folds. No reader may tell them apart.

use super::*;
use crate::clock::{Clock, Incarnation, NodeId, ReplicaId};
use crate::crdt::counter::fold::{FinalShares, FoldMarks};
use crate::document::folding::plan_folds;

/// The replicas from this number on are forgotten, one after the other.
const PERMANENT: usize = 3;
const REPLICAS: usize = 9;

/// Folds the shares of the first `last` forgotten replicas.
fn fold(world: &mut ReplicatedDocument, at: usize, last: usize, settled: &Clock) -> usize {
    let nodes = (PERMANENT..REPLICAS).map(|n| replica_id(n).node.key()).zip(1..).collect();
    let marks = FoldMarks { nodes, ..FoldMarks::default() };
    let replica = &world.replicas[at];
    let until = FinalShares { marks: &marks, last: last as u64, settled };
    let ops = plan_folds(&replica.document, &world.schema, &replica.replica_table, until);
    world.apply(at, ops.concat())
}

fn clock_of(world: &ReplicatedDocument, at: usize) -> Clock {
    world.replicas[at].replica_table.iter().map(|(slot, id)| (slot, world.replicas[index(id)].seq)).collect()
}

fn pull(world: &mut ReplicatedDocument, to: usize, from: usize) {
    let has = world.replicas[from].has.clone();
    (0..has.len()).filter(|op| has[*op]).for_each(|op| world.deliver(to, op));
}

fn shown(world: &ReplicatedDocument, at: usize) -> Option<(Json, Vec<Json>)> {
    world.view(at).map(|view| (view.fields.into(), world.siblings(at, "restarts")))
}

fn random_write(mut draw: impl FnMut(usize) -> usize) -> Write {
    let n = draw(200) as i64 - 50;
    let edit = match draw(16) {
        0 => return Write::Delete,
        1 => return Write::Put(object(json!({ "restarts": n }))),
        2 => unset(["restarts", "usage"][draw(2)]),
        3 | 4 => set("restarts", json!(n)),
        5 => set_key("usage", "cpu", json!(n)),
        6..9 => Edit::IncrKey { field: "usage".into(), key: "cpu".into(), by: n },
        _ => incr("restarts", n),
    };
    Write::Upsert(vec![edit])
}

#[test]
#[ignore = "slow: tries many programs"]
fn a_fold_changes_no_count_whatever_meets_it() {
    let mut folds = 0;
    for seed in 0..300_u64 {
        let mut state = seed;
        let mut draw = |n: usize| {
            state = xxh3_64(&state.to_le_bytes());
            state as usize % n
        };
        let mut worlds = [(); 2].map(|()| ReplicatedDocument::new(REPLICAS));
        for forgotten in 0..=REPLICAS - PERMANENT {
            // This makes the shares of the forgotten replicas final.
            worlds.iter_mut().for_each(ReplicatedDocument::sync);
            let settled = [0, 1].map(|voter| clock_of(&worlds[0], voter));
            let members = Vec::from_iter((0..PERMANENT).chain((PERMANENT + forgotten..REPLICAS).take(2)));
            for _ in 0..12 {
                let [at, from] = [(); 2].map(|()| members[draw(members.len())]);
                match draw(5) {
                    0 => folds += fold(&mut worlds[0], at % 2, forgotten.saturating_sub(draw(2)), &settled[at % 2]),
                    1 => worlds.iter_mut().for_each(|world| pull(world, at, from)),
                    _ => {
                        let write = random_write(&mut draw);
                        let [folding, plain] = worlds.each_mut().map(|world| world.write(at, write.clone()).is_ok());
                        assert_eq!(folding, plain, "seed {seed}");
                    }
                }
                for at in [at, at % 2] {
                    assert_eq!(shown(&worlds[0], at), shown(&worlds[1], at), "seed {seed}");
                }
            }
        }
    }
    assert!(folds > 300, "{folds}");
}

#[test]
fn a_later_share_that_arrives_after_its_fold_is_dropped() {
    let mut world = ReplicatedDocument::new(REPLICAS).holding(json!({}));
    (PERMANENT..REPLICAS).for_each(|at| _ = world.edit(at, incr("restarts", 10)).unwrap());
    world.sync();
    world.edit(PERMANENT, incr("restarts", 1)).unwrap();
    for _ in 0..2 {
        fold(&mut world, 0, REPLICAS - PERMANENT, &Clock::new());
        world.sync();
    }
    assert_eq!(world.fields(1), json!({ "restarts": 60 }));
    assert_eq!(world.replicas[1].document.cells_of("restarts").flat_map(|cell| cell.live_entries()).count(), 1);
}

#[test]
fn only_a_creation_by_edits_keeps_the_increments_that_a_deletion_had_not_seen() {
    let creations = [
        (Write::Upsert(vec![incr("restarts", 1)]), 51),
        (Write::Upsert(vec![set_key("usage", "cpu", json!(1))]), 50),
        (Write::Put(object(json!({ "restarts": 1 }))), 1),
    ];
    for (creation, expected) in creations {
        let mut world = ReplicatedDocument::new(2).holding(json!({}));
        world.edit(1, incr("restarts", 100)).unwrap();
        world.sync();
        world.write(0, Write::Delete).unwrap();
        world.edit(1, incr("restarts", 50)).unwrap();
        world.sync();
        world.write(1, creation).unwrap();
        world.sync();
        assert_eq!(world.fields(0)["restarts"], expected);
    }
}

#[test]
fn a_creation_by_edits_keeps_no_fold_that_a_deletion_has_cancelled() {
    let mut world = ReplicatedDocument::new(REPLICAS).holding(json!({}));
    world.edit(PERMANENT, incr("restarts", 100)).unwrap();
    world.sync();
    assert!(fold(&mut world, 0, 1, &Clock::new()) > 0);
    world.write(1, Write::Delete).unwrap();
    world.sync();
    world.write(2, Write::Upsert(vec![incr("restarts", 1)])).unwrap();
    assert_eq!(world.fields(2), json!({ "restarts": 1 }));
}

#[test]
fn a_counter_with_any_number_of_shares_can_be_reset_and_removed() {
    let mut world = ReplicatedDocument::new(1).holding(json!({}));
    let Replica { replica_table, document, .. } = &mut world.replicas[0];
    let mut packed = Vec::new();
    for n in 0..30_000_u128 {
        let slot = replica_table.intern(ReplicaId { node: NodeId([9; 32]), incarnation: Incarnation(n.to_le_bytes()) });
        let value = Value::Count { up: 1, down: 0 }.encode();
        EntryRef { dot: Dot::new(slot.unwrap(), 1), at: HybridTime(1), value: Some(&value) }.encode_into(&mut packed);
    }
    document.put(&CellKey { field: "restarts", tag: FieldKind::PnCounter.tag(), sub: b"" }.encode(), &packed);
    assert_eq!(world.fields(0), json!({ "restarts": 30_000 }));
    let full = world.replicas[0].document.clone();
    for (edit, expected) in [(set("restarts", json!(7)), json!({ "restarts": 7 })), (unset("restarts"), json!({}))] {
        world.replicas[0].document = full.clone();
        for (op, seq) in world.plan(0, &Write::Edits(vec![edit])).unwrap().iter().zip(10..) {
            assert!(op.value.iter().all(|value| Value::decode(value).is_ok()));
            op.apply_to_copy(&mut world.replicas[0].document, Dot::new(Slot(0), seq));
        }
        assert_eq!(world.fields(0), expected);
    }
}
