//! Converts the faults of a scenario to steps in real time.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_sim::fault::{Fault, FaultKind};
use folkmoot_sim::trace::{Entry, What};
use folkmoot_sim::{Plan, Scenario};

use crate::chaos::input::{has_clients, needs_packets};

/// Directed pairs of hosts: `(from, to)`.
type Pairs = Vec<(usize, usize)>;

/// An action on the hosts.
#[derive(Clone, Debug, PartialEq)]
pub enum Act {
    /// Drops all messages from the first host to the second, for each pair. Each cut needs one `Heal`.
    Cut(Pairs),
    Heal(Pairs),
    /// Loses packets with this probability.
    Lose(f64),
    /// Multiplies the delays.
    Slow(f64),
    /// Pauses the process.
    Stop(usize),
    Continue(usize),
    Kill(usize),
    Start(usize),
    /// Copies the data directory, for a later `Restore`.
    Keep(usize),
    /// Restarts the node with the copy of its data directory.
    Restore(usize),
    /// Removes the host and its disk, and starts a new host with the same name.
    Replace(usize),
    /// Restarts the node with a flipped bit in its store.
    Flip(usize),
    /// Checks that these nodes have noticed the split.
    Notice(Vec<usize>),
    Join(usize),
    Leave(usize),
}

/// The role of a step in its fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Begins,
    Ends,
    /// The fault begins and ends in this step.
    Happens,
    /// A preparation or a check.
    Auxiliary,
}

#[derive(Clone, Debug, PartialEq)]
pub struct FaultStep {
    pub at_ms: u64,
    pub act: Act,
    pub part: Part,
    /// The node that the fault hits, or node 0 if the fault names none.
    pub node: usize,
    /// A description of the fault that this step belongs to.
    pub text: String,
    /// The index of that fault in the plan.
    pub fault: usize,
}

impl FaultStep {
    pub fn words(&self) -> String {
        if self.part == Part::Ends { format!("end of {}", self.text) } else { self.text.clone() }
    }

    /// Converts the step to trace entries for the HTML report. The step lasted from `from_us` to `to_us`.
    pub fn entries(&self, from_us: u64, to_us: u64) -> impl Iterator<Item = Entry> {
        let (stops, starts) = match self.act {
            Act::Kill(_) => ("killed", ""),
            Act::Stop(_) => ("is paused", ""),
            Act::Leave(_) => ("left", ""),
            Act::Restore(_) => ("killed", "serves from its old disk"),
            Act::Replace(_) => ("lost", "a new host serves"),
            Act::Flip(_) => ("killed", "serves from its damaged disk"),
            Act::Start(_) => ("", "serves again"),
            Act::Join(_) => ("", "joined"),
            Act::Continue(_) => ("", "continues"),
            _ => ("", ""),
        };
        let text = |parts: &[Part]| if parts.contains(&self.part) { self.text.as_str() } else { "" };
        let entries = [
            (from_us, What::Fault, text(&[Part::Begins, Part::Happens])),
            (from_us, What::Stop, stops),
            (to_us, What::Start, starts),
            (to_us, What::Healed, text(&[Part::Ends, Part::Happens])),
            (to_us, What::Event, text(&[Part::Auxiliary])),
        ];
        let entries = entries.into_iter().filter(|(.., text)| !text.is_empty());
        entries.map(|(at_us, what, text)| entry(at_us, self.node, what, text))
    }
}

pub fn entry(at_us: u64, node: usize, what: What, text: impl Into<String>) -> Entry {
    Entry { at_us, node, peer: None, what, text: text.into() }
}

/// A line for the terminal, with the time since the start of the run.
pub fn progress(at: Duration, text: &str) -> String {
    format!("{:>6.1} s  {text}", at.as_secs_f64())
}

#[derive(Debug, Default)]
pub struct Timeline {
    /// The steps, sorted by time.
    pub steps: Vec<FaultStep>,
    /// A description of the links between the hosts.
    pub network: String,
    /// False if all faults end at once, such as a `join`, or a `kill` without `heal`.
    pub has_lasting_fault: bool,
    /// The number of hosts: the first members, and those that join later.
    hosts: usize,
    /// Nodes whose disk is rolled back. They can lose writes that only they had acknowledged.
    pub rolled_back: BTreeSet<usize>,
}

/// Nodes must notice a cut that lasts this long.
const NOTICED_MS: u64 = 4_000;

/// The shortest period of a flapping link, in ms. It leaves time for other steps between two changes of the link. A
/// step that acts on a process can take a few ms.
pub const FLAP_MS_MIN: u64 = 100;

impl Timeline {
    /// `input` must have accepted the scenario.
    pub fn of(plan: &Plan) -> Self {
        let scenario = &plan.scenario;
        let mut timeline = Self { hosts: scenario.cluster.nodes, ..Self::default() };
        let end_ms = scenario.healed_ms().max(scenario.writes_end_ms());
        timeline.network = network_in_words(scenario);
        for (index, fault) in scenario.faults.iter().enumerate() {
            let known = timeline.steps.len();
            timeline.add(fault, end_ms);
            timeline.steps[known..].iter_mut().for_each(|step| step.fault = index);
            timeline.has_lasting_fault |=
                fault.heal.is_some() || !fault.kind.is_instant() && fault.kind != FaultKind::Kill;
        }
        // This check is about Folkmoot itself, and about its speed. It must not fail the test of a user's program.
        timeline.steps.retain(|step| has_clients(scenario) || !matches!(step.act, Act::Notice(_)));
        timeline.steps.sort_by_key(|step| step.at_ms);
        timeline
    }

    fn add(&mut self, fault: &Fault, end_ms: u64) {
        let at = fault.at.0;
        let heal = fault.heal.map_or(end_ms, |heal| heal.0);
        let node = fault.node.unwrap_or(0);
        let text = fault.to_string();
        use FaultKind::*;
        match fault.kind {
            Partition | Split | Isolate | OneWay | Ring | Bridge | Flap | Swizzle => {
                for (from, to, pairs) in self.cuts(fault, at, heal) {
                    self.cut(from, to, pairs, fault);
                }
            }
            Loss => self.during(fault, (at, Act::Lose(fault.p.unwrap_or(0.1))), (heal, Act::Lose(0.0))),
            Slow => self.during(fault, (at, Act::Slow(fault.factor.unwrap_or(10.0))), (heal, Act::Slow(1.0))),
            Pause => self.during(fault, (at, Act::Stop(node)), (heal, Act::Continue(node))),
            Kill => {
                let back = fault.heal.map_or(at + 1, |heal| heal.0);
                self.during(fault, (at, Act::Kill(node)), (back, Act::Start(node)));
            }
            Restore => {
                let age = fault.ms.unwrap_or(1_000).unsigned_abs();
                self.step(at.saturating_sub(age), Act::Keep(node), Part::Auxiliary, node, &format!("{text}: kept"));
                self.step(at, Act::Restore(node), Part::Happens, node, &text);
                self.rolled_back.insert(node);
            }
            Replace => {
                self.step(at, Act::Replace(node), Part::Happens, node, &text);
                self.rolled_back.insert(node);
            }
            BitFlip => {
                self.step(at, Act::Flip(node), Part::Happens, node, &text);
                self.rolled_back.insert(node);
            }
            Join => {
                self.step(at, Act::Join(self.hosts), Part::Happens, self.hosts, &text);
                self.hosts += 1;
            }
            Leave => self.step(at, Act::Leave(node), Part::Happens, node, &text),
            Crash | Clone | DiskFull | DiskError | DiskSlow | Misdirect | LostWrite | Rewind | Skew | Jump | Evict
            | Vanish | Upgrade | Hostile | Stop | Retire => unreachable!("`input` refuses the fault `{}`", fault.kind),
        }
    }

    /// Returns the cuts that a network fault causes, each as `(start, end, pairs of hosts)`.
    fn cuts(&self, fault: &Fault, at: u64, heal: u64) -> Vec<(u64, u64, Pairs)> {
        let node = fault.node.unwrap_or(0);
        let nodes = self.hosts;
        let pairs = |apart: &dyn Fn(usize, usize) -> bool| -> Pairs {
            let all = (0..nodes).flat_map(|a| (0..nodes).map(move |b| (a, b)));
            all.filter(|(a, b)| a != b && apart(*a, *b)).collect()
        };
        let alone = |node: usize| pairs(&|a, b| a == node || b == node);
        let cut = match fault.kind {
            FaultKind::Isolate => alone(node),
            FaultKind::OneWay => pairs(&|a, b| a == node && fault.peer.is_none_or(|to| b == to)),
            FaultKind::Ring => pairs(&|a, b| (a + 1) % nodes != b && (b + 1) % nodes != a),
            FaultKind::Bridge => pairs(&|a, b| a != node && b != node && (a < nodes / 2) != (b < nodes / 2)),
            FaultKind::Flap => {
                let period = fault.period.map_or(1_000, |period| period.0);
                let begins = (at..heal).step_by(2 * period as usize);
                return begins.map(|begin| (begin, (begin + period).min(heal), alone(node))).collect();
            }
            FaultKind::Swizzle => {
                // The nodes are cut off one after another, and come back in another order.
                let gap = (heal - at) / (2 * nodes as u64 + 1).max(1);
                let of = |host: usize| {
                    let from = at + host as u64 * gap;
                    let back = (host * 2 + 1) % nodes;
                    (from, (heal - back as u64 * gap).max(from + 1), alone(host))
                };
                return (0..nodes).map(of).collect();
            }
            _ => {
                let group = |host| fault.groups.iter().flatten().position(|group| group.contains(&host));
                pairs(&|a, b| matches!((group(a), group(b)), (Some(x), Some(y)) if x != y))
            }
        };
        vec![(at, heal, cut)]
    }

    fn cut(&mut self, at_ms: u64, heal_ms: u64, pairs: Pairs, fault: &Fault) {
        if heal_ms - at_ms >= NOTICED_MS {
            let apart = |node: usize| pairs.iter().any(|(a, b)| *a == node && pairs.contains(&(*b, *a)));
            let nodes = (0..self.hosts).filter(|node| apart(*node)).collect();
            let node = fault.node.unwrap_or(0);
            self.step(
                at_ms + NOTICED_MS - 500,
                Act::Notice(nodes),
                Part::Auxiliary,
                node,
                &format!("{fault}: noticed"),
            );
        }
        self.during(fault, (at_ms, Act::Cut(pairs.clone())), (heal_ms, Act::Heal(pairs)));
    }

    /// Adds two steps: one begins the fault, and the other ends it.
    fn during(&mut self, fault: &Fault, begin: (u64, Act), end: (u64, Act)) {
        let node = fault.node.unwrap_or(0);
        let text = fault.to_string();
        self.step(begin.0, begin.1, Part::Begins, node, &text);
        self.step(end.0, end.1, Part::Ends, node, &text);
    }

    fn step(&mut self, at_ms: u64, act: Act, part: Part, node: usize, text: &str) {
        self.steps.push(FaultStep { at_ms, act, part, node, text: text.to_owned(), fault: 0 });
    }
}

/// Describes the network settings. All delays are one-way.
fn network_in_words(scenario: &Scenario) -> String {
    let network = &scenario.network;
    let [low, high] = network.delay_ms;
    let mut words = match network.regions.len() {
        0 => format!("{low} to {high} ms one way"),
        regions => format!("{regions} regions"),
    };
    if network.jitter_ms > 0.0 && needs_packets(scenario).is_some() {
        words += &format!(" and up to {} ms of jitter", network.jitter_ms);
    }
    if network.kilobytes_per_s > 0 {
        words += &format!(", {} kB/s a link", network.kilobytes_per_s);
    }
    for (p, what) in [(network.loss, "lost"), (network.duplicate, "doubled"), (network.reorder, "overtaken")] {
        if p > 0.0 {
            words += &format!(", {} % of packets {what}", p * 100.0);
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeline(more: &str) -> Timeline {
        let text = format!("version = 1\nname = \"x\"\n[cluster]\nnodes = 3\n[workload]\nuntil = \"4s\"\n{more}");
        Timeline::of(&Plan::new(&Scenario::parse(&text).unwrap(), 1))
    }

    #[test]
    fn a_partition_cuts_both_ways_and_heals() {
        let timeline =
            timeline("[[fault]]\nat = \"1s\"\nkind = \"partition\"\ngroups = [[0], [1, 2]]\nheal = \"3s\"\n");
        let cuts = vec![(0, 1), (0, 2), (1, 0), (2, 0)];
        let acts: Vec<_> = timeline.steps.iter().map(|step| (step.at_ms, step.act.clone())).collect();
        assert_eq!(acts, [(1_000, Act::Cut(cuts.clone())), (3_000, Act::Heal(cuts))]);
    }

    #[test]
    fn slow_links_begin_and_end() {
        let timeline = timeline("[[fault]]\nat = \"1s\"\nkind = \"slow\"\nfactor = 4\nheal = \"2s\"\n");
        let steps: Vec<_> = timeline.steps.iter().map(|step| (step.at_ms, step.act.clone(), step.part)).collect();
        assert_eq!(steps, [(1_000, Act::Slow(4.0), Part::Begins), (2_000, Act::Slow(1.0), Part::Ends)]);
        assert_eq!(timeline.steps[1].words(), "end of slow x4");
    }

    #[test]
    fn the_page_shades_a_fault_from_its_begin_to_its_end() {
        let kinds = |act: Act, part: Part| -> Vec<(u64, What)> {
            let step = FaultStep { at_ms: 1, act, part, node: 2, text: "a fault".into(), fault: 0 };
            step.entries(10, 20).map(|entry| (entry.at_us, entry.what)).collect()
        };
        assert_eq!(kinds(Act::Kill(2), Part::Begins), [(10, What::Fault), (10, What::Stop)]);
        assert_eq!(kinds(Act::Start(2), Part::Ends), [(20, What::Start), (20, What::Healed)]);
        let at_once = [(10, What::Fault), (10, What::Stop), (20, What::Start), (20, What::Healed)];
        assert_eq!(kinds(Act::Restore(2), Part::Happens), at_once);
        assert_eq!(kinds(Act::Notice(vec![2]), Part::Auxiliary), [(20, What::Event)]);
    }
}
