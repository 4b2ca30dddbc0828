//! SIMULATED decisions on conflicts, to train and evaluate the advisor in tests and measurements only. The simulated
//! operators follow fixed habits and sometimes make mistakes. No person made these decisions. Label every figure
//! derived from them as simulated.

use super::case::{Case, Decision, Kind, STRATEGIES, Severity};
use super::habit::Habits;
use crate::crdt::Resolver::{self, *};

/// A simulated person, who chooses the resolver for each conflict by a fixed rule. The table in
/// `docs/internals/figures.md` lists each operator under its `name`.
#[derive(Clone, Copy, Debug)]
pub struct SimulatedOperator {
    pub name: &'static str,
    /// Chooses a strategy for a case. The second argument is the progress of the simulation, from 0 to 1.
    choose: fn(&Case, f64) -> Resolver,
}

pub const BY_FIELD: SimulatedOperator =
    SimulatedOperator { name: "decides by field", choose: |case, _| by_field(case) };

pub const NAMED_SOURCE: SimulatedOperator = SimulatedOperator {
    name: "prefers one node, else the newest value",
    choose: |case, _| match case.kind {
        _ if case.sources.iter().any(|source| source == "gateway-1") => Priority,
        Kind::Object => DeepMerge,
        Kind::Array => Union,
        _ => LastWriter,
    },
};

pub const CAUTIOUS: SimulatedOperator = SimulatedOperator {
    name: "leaves severe conflicts to others, else decides by similarity",
    choose: |case, _| match case.severity {
        Severity::Critical => Manual,
        Severity::High if case.apart_ms >= 3_600_000 => Manual,
        _ if case.similarity >= 0.9 => LastWriter,
        _ if case.kind == Kind::Object => ThreeWay,
        _ => KeepAll,
    },
};

pub const CHANGES: SimulatedOperator = SimulatedOperator {
    name: "decides by field, and changes all habits half-way",
    choose: |case, progress| match by_field(case) {
        choice if progress < 0.5 => choice,
        LastWriter => FirstWriter,
        Max => Min,
        DeepMerge => ThreeWay,
        choice => choice,
    },
};

pub const BY_CONFIDENCE: SimulatedOperator = SimulatedOperator {
    name: "prefers the value with the highest `confidence`",
    choose: |case, _| {
        let gap = |of: &[f64]| of.first().zip(of.get(1)).map_or(0.0, |(a, b)| a - b);
        match () {
            () if gap(&case.confidence).abs() >= 0.3 => Prioritize,
            () if case.similarity >= 0.9 => Discard,
            () if gap(&case.completeness) < -0.2 => FirstWriter,
            () => LastWriter,
        }
    },
};

pub const OPERATORS: [SimulatedOperator; 5] = [BY_FIELD, NAMED_SOURCE, CAUTIOUS, CHANGES, BY_CONFIDENCE];

fn by_field(case: &Case) -> Resolver {
    match (case.field.as_str(), case.kind) {
        ("owner" | "assigned_to", _) => Manual,
        ("status" | "power_state", _) => LastWriter,
        (_, Kind::Number) => Max,
        (_, Kind::Object) => DeepMerge,
        (_, Kind::Array) => Union,
        _ => KeepAll,
    }
}

/// Typical fields of a cluster.
const FIELDS: [(&str, &str, Kind); 16] = [
    ("vms", "status", Kind::String),
    ("vms", "power_state", Kind::String),
    ("vms", "owner", Kind::String),
    ("vms", "memory_mb", Kind::Number),
    ("vms", "restarts", Kind::Number),
    ("vms", "network", Kind::Object),
    ("vms", "disks", Kind::Array),
    ("tasks", "status", Kind::String),
    ("tasks", "progress", Kind::Number),
    ("tasks", "assigned_to", Kind::String),
    ("tasks", "result", Kind::Object),
    ("tasks", "notes", Kind::String),
    ("workers", "labels", Kind::Object),
    ("workers", "capacity", Kind::Number),
    ("knowledge", "content", Kind::String),
    ("knowledge", "tags", Kind::Array),
];

const SEVERITIES: [Severity; 8] = [
    Severity::Low,
    Severity::Low,
    Severity::Low,
    Severity::Medium,
    Severity::Medium,
    Severity::High,
    Severity::High,
    Severity::Critical,
];

/// A plain case: two nodes wrote `vms.memory_mb`.
pub fn case() -> Case {
    Case {
        collection: "vms".into(),
        field: "memory_mb".into(),
        kind: Kind::Number,
        siblings: 2,
        conflicting_fields: 1,
        similarity: 0.5,
        apart_ms: 30_000,
        completeness: vec![1.0, 1.0],
        sources: vec!["worker-1".into(), "worker-2".into()],
        confidence: Vec::new(),
        severity: Severity::Medium,
        habit: Default::default(),
    }
}

/// Simulates `count` decisions of one operator. `noise` is the share of decisions in which the operator chooses at
/// random.
pub fn decisions(operator: SimulatedOperator, count: usize, noise: f64, seed: u64) -> Vec<Decision> {
    simulate_decisions(|_, _| operator, count, noise, seed)
}

/// Simulates decisions of several operators. If `each_its_own` is true, each of the four collections has its own
/// operator. If it is false, each decision is made by a random one of the five operators.
pub fn mixed_decisions(each_its_own: bool, count: usize, noise: f64, seed: u64) -> Vec<Decision> {
    let on_duty = |case: &Case, draw: &mut Rng| match (each_its_own, case.collection.as_str()) {
        (false, _) => OPERATORS[draw.index(OPERATORS.len())],
        (true, "vms") => BY_FIELD,
        (true, "tasks") => CAUTIOUS,
        (true, "workers") => NAMED_SOURCE,
        (true, _) => BY_CONFIDENCE,
    };
    simulate_decisions(on_duty, count, noise, seed)
}

fn simulate_decisions(
    on_duty: impl Fn(&Case, &mut Rng) -> SimulatedOperator,
    count: usize,
    noise: f64,
    seed: u64,
) -> Vec<Decision> {
    let mut draw = Rng(seed);
    let mut habits = Habits::default();
    let mut at_ms = 1_700_000_000_000;
    let mut decisions = Vec::new();
    for n in 0..count {
        let mut case = random_case(&mut draw);
        case.habit = habits.recent_shares(&case.collection, &case.field);
        let operator = on_duty(&case, &mut draw);
        let errs = draw.unit() < noise;
        let any = STRATEGIES[draw.index(STRATEGIES.len())];
        let strategy = if errs { any } else { (operator.choose)(&case, n as f64 / count as f64) };
        habits.record(&case.collection, &case.field, operator.name, strategy);
        at_ms += 1 + draw.bits() % 3_600_000;
        decisions.push(Decision { case, strategy, decider: operator.name.into(), at_ms });
    }
    decisions
}

fn random_case(draw: &mut Rng) -> Case {
    let (collection, field, kind) = FIELDS[draw.index(FIELDS.len())];
    let siblings = 2 + [0, 0, 0, 1, 2][draw.index(5)];
    // A third of the values are nearly equal, the others are arbitrary.
    let similarity = if draw.index(3) == 0 { 0.9 + draw.unit() / 10.0 } else { draw.unit() * 0.9 };
    let sources = (0..siblings).map(|_| match draw.index(5) {
        0 => "gateway-1".to_owned(),
        _ => format!("worker-{}", draw.index(8)),
    });
    let sources = sources.collect();
    let sure = collection == "knowledge" || draw.index(3) == 0;
    Case {
        collection: collection.into(),
        field: field.into(),
        kind,
        siblings,
        conflicting_fields: 1 + [0, 0, 0, 1, 3][draw.index(5)],
        similarity,
        apart_ms: [500, 20_000, 1_200_000, 9_000_000][draw.index(4)] + draw.bits() % 400,
        completeness: (0..siblings).map(|_| 1.0 - draw.unit() / 2.0).collect(),
        sources,
        confidence: if sure { (0..siblings).map(|_| draw.unit()).collect() } else { Vec::new() },
        severity: SEVERITIES[draw.index(SEVERITIES.len())],
        habit: Default::default(),
    }
}

/// A random number generator that gives the same numbers on every machine: splitmix64 (Steele, Lea and Flood, 2014).
struct Rng(u64);

impl Rng {
    fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn index(&mut self, len: usize) -> usize {
        ((u128::from(self.bits()) * len as u128) >> 64) as usize
    }

    /// Between 0 and 1.
    fn unit(&mut self) -> f64 {
        (self.bits() >> 11) as f64 / (1u64 << 53) as f64
    }
}
