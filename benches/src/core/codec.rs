//! Measures clocks, and the encoding of ops.

use std::hint::black_box;
use std::time::Duration;

use folkmoot_core::clock::{Clock, Dot, HybridTime, Slot};
use folkmoot_core::document::batch::{Batch, Dots, OpReader, OpRef, OpWriter, OwnSlots};
use folkmoot_core::engine::limits::GROUP_BYTES_MAX;
use folkmoot_core::engine::message::Message;

use super::fixture::{document, field_key, value};
use super::harness::{Harness, timed};
use crate::measurement::Target;

/// The number of fields that change in each document. A worker's report changes the same number of fields.
const FIELDS: usize = 4;

/// Measures clocks of different sizes. Every slot is used.
pub fn clocks(harness: &mut impl Harness) {
    for (replicas, target) in [(8, 4.0), (64, 15.0), (1024, 200.0)] {
        let older: Clock = (0..replicas).map(|n| (Slot(n), 1_000 + u64::from(n) * 7)).collect();
        let mut newer = older.clone();
        newer.set(Slot(replicas - 1), u64::from(u32::MAX));
        harness.each(format!("clock compare, {replicas} replicas"), Target::AtMost(target), || {
            black_box(&older).compare(black_box(&newer))
        });
        let mut joined = older.clone();
        harness.each(format!("clock join, {replicas} replicas"), Target::None, || {
            black_box(&mut joined).join(black_box(&newer));
        });
    }
}

pub fn ops(harness: &mut impl Harness) {
    let texts: Vec<(String, Vec<u8>, Vec<u8>)> =
        (0..4_096).map(|n| (document(n / FIELDS), field_key(n % FIELDS), value(n))).collect();
    let ops: Vec<OpRef<'_>> =
        texts.iter().zip(1..).map(|((name, key, value), seq)| own_op(name, key, value, seq)).collect();
    let first = 5_000;
    let (mut writer, mut count) = (OpWriter::new(Slot(0), OwnSlots), 0);
    while writer.len() < GROUP_BYTES_MAX {
        writer.push(first + count as u64, &ops[count]);
        count += 1;
    }
    let bytes = writer.into_bytes();
    let payload: usize = texts.iter().take(count).map(|(_, _, value)| value.len()).sum();
    harness.time("encode one op of a full frame", Target::AtMost(20.0), |n| {
        in_frames(n, count, |now| {
            let mut writer = OpWriter::new(Slot(0), OwnSlots);
            ops.iter().zip(first..).take(now).for_each(|(op, seq)| writer.push(seq, black_box(op)));
            drop(black_box(writer.into_bytes()));
        })
    });
    let batch = Batch { replica: Slot(0), first, count, signature: [0; 64], ops: &bytes };
    harness.time("decode one op of a full frame", Target::AtMost(40.0), |n| {
        in_frames(n, count, |now| {
            OpReader::new(black_box(&batch), OwnSlots).take(now).for_each(|op| _ = black_box(op));
        })
    });
    let frame = Message::Batch { batch, prompt: false }.encode().len();
    let beside = (frame - payload) as f64 / count as f64;
    let name = format!("bytes per op without its value, {count} ops per frame");
    harness.value(name, Target::AtMost(28.0), "B", beside);
}

/// Measures the time for `n` ops. Each frame has at most `count` ops.
fn in_frames(n: u64, count: usize, mut frame: impl FnMut(usize)) -> Duration {
    timed(|| (0..n).step_by(count).for_each(|done| frame((n - done).min(count as u64) as usize)))
}

/// Creates an op that overwrites an earlier write of the same replica.
fn own_op<'a>(document: &'a str, key: &'a [u8], value: &'a [u8], seq: u64) -> OpRef<'a> {
    let at = HybridTime::from_ms(1_700_000_000_000 + seq / 8);
    let supersedes = Dots::from_slice(&[Dot::new(Slot(0), seq)]);
    OpRef { document, key, value: Some(value), at, supersedes }
}
