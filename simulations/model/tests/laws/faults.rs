//! Groups faults by their kind, and keeps the shortest program of each group.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use folkmoot_model::Fault;
use folkmoot_model::client::{Change, Route};

use crate::cases::Case;
use crate::world::{Step, World};

/// Shortening a program is slow. Further faults of a family are only counted.
const SHORTENED_MAX: usize = 200;

#[derive(Default)]
pub struct Faults<'a> {
    pub programs: usize,
    /// The programs that ended early, because the page does not specify a value.
    pub unspecified: usize,
    groups: BTreeMap<String, Group<'a>>,
    shortened: BTreeMap<&'a str, usize>,
}

struct Group<'a> {
    count: usize,
    cases: BTreeSet<&'a str>,
    case: &'a Case,
    steps: Vec<Step>,
}

impl<'a> Faults<'a> {
    /// Runs a program. `started` has run the start of the case.
    pub fn run(&mut self, case: &'a Case, started: &World<'a>, steps: &[Step]) {
        let mut world = started.clone();
        let result = world.run(steps);
        self.programs += 1;
        self.unspecified += usize::from(world.has_ended);
        let Err(fault) = result else { return };
        let mut steps = steps.to_vec();
        let shortened = self.shortened.entry(&case.family).or_default();
        let is_long = steps.iter().filter(|step| matches!(step, Step::Act(..))).count() > 2;
        *shortened += usize::from(is_long);
        if is_long && *shortened > SHORTENED_MAX {
            return self.add(case, &fault, "not shortened", steps);
        }
        loop {
            let len = steps.len();
            for n in (0..len).rev() {
                let shorter = [&steps[..n], &steps[n + 1..]].concat();
                if started.clone().run(&shorter).is_err_and(|other| other.kind == fault.kind) {
                    steps = shorter;
                }
            }
            if steps.len() == len {
                break;
            }
        }
        let writes = Vec::from_iter(BTreeSet::from_iter(steps.iter().filter_map(class))).join(" + ");
        self.add(case, &fault, &writes, steps);
    }

    pub fn add(&mut self, case: &'a Case, fault: &Fault, writes: &str, steps: Vec<Step>) {
        let group = Group { count: 1, cases: BTreeSet::from([&*case.name]), case, steps };
        self.add_group(format!("{}: {} ({writes})", case.family, fault.kind), group);
    }

    fn add_group(&mut self, name: String, mut new: Group<'a>) {
        if let Some(mut old) = self.groups.remove(&name) {
            let size =
                |it: &Group<'_>| (it.steps.len(), it.case.schemas[0].0 != it.case.schemas[1].0, it.case.start.len());
            if size(&old) <= size(&new) {
                std::mem::swap(&mut old, &mut new);
            }
            new.count += old.count;
            new.cases.extend(old.cases);
        }
        self.groups.insert(name, new);
    }

    pub fn join(mut self, other: Self) -> Self {
        self.programs += other.programs;
        self.unspecified += other.unspecified;
        other.groups.into_iter().for_each(|(name, group)| self.add_group(name, group));
        self
    }

    pub fn assert_none(&self) {
        let mut report = String::new();
        for (name, Group { count, cases, case, steps }) in &self.groups {
            let mut world = World::new(case);
            world.story = Some(Vec::new());
            let fault = world.run(&[&case.start[..], steps].concat()).expect_err("a program must fail again");
            writeln!(report, "\n{count} x {name}, in {} cases\n  case: {}", cases.len(), case.name).unwrap();
            let story = world.story.unwrap_or_default();
            story.chunk_by(|a, b| !a.contains(':') && !b.contains(':')).for_each(|lines| {
                writeln!(report, "    {}", lines.join("; ")).unwrap();
            });
            writeln!(report, "  => {}", fault.text).unwrap();
        }
        let programs = self.programs;
        let faults = self.groups.values().map(|group| group.count).sum::<usize>();
        println!("{report}\n{programs} programs, {faults} faults, {} ended at an unspecified value", self.unspecified);
        assert!(self.groups.is_empty(), "{} kinds of faults", self.groups.len());
    }
}

fn class(step: &Step) -> Option<&'static str> {
    let Step::Act(_, action) = step else { return None };
    Some(match (action.first, action.change, action.route) {
        (Some(Change::Delete | Change::Unset), ..) => "removal and creation",
        (_, Change::Delete | Change::Unset, _) => "removal",
        (_, _, Route::Put) => "put",
        (_, Change::Same, _) => "shown value",
        (_, Change::Set(_) | Change::Misfit, _) => "whole value",
        _ => "edit",
    })
}
