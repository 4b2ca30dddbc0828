//! The deterministic simulator, which finds bugs that depend on timing and lets you replay them.
//!
//! It runs the same [`Replica`](folkmoot_core::engine::Replica) as a real node, but in virtual time, on disks and
//! networks that fail on purpose, and checks the invariants at every step. A seed decides all that happens, so the same
//! seed always gives the same run.
//!
//! ```
//! use folkmoot_sim::{RunOptions, Scenario, report, run};
//!
//! let scenario = Scenario::parse(
//!     r#"
//!     version = 1
//!     name = "two-sides"
//!     [[fault]]
//!     at = "1s"
//!     kind = "partition"
//!     groups = [["node-1"], ["node-2", "node-3"]]
//!     heal = "3s"
//!     "#,
//! )?;
//! let outcome = run(&scenario, 1, RunOptions::default());
//! assert_eq!(outcome.finding, None);
//! assert_eq!(outcome.hash, run(&scenario, 1, RunOptions::default()).hash, "a seed replays to the byte");
//! println!("{}", report::json(&outcome));
//! # Ok::<(), folkmoot_sim::ScenarioError>(())
//! ```
//!
//! A [`Scenario`] describes a cluster, its clients and its faults. A seed turns it into a [`Plan`]. [`run()`] runs that
//! plan and returns the [`RunOutcome`], with a [`Finding`] if an invariant broke. [`shrink()`] reduces a failing plan,
//! and [`report`] formats results as JSON or JUnit XML.
//!
//! # Test your own logic
//!
//! Actors and invariants are CEL in a scenario file, or closures:
//!
//! ```
//! use folkmoot_sim::actor::{Action, Actor, Change};
//! use folkmoot_sim::invariant::Invariant;
//! use folkmoot_sim::{RunOptions, Scenario, run};
//! use serde_json::json;
//!
//! let mut scenario = Scenario::parse(
//!     r#"
//!     version = 1
//!     name = "election"
//!     fault = [{ at = "900ms", kind = "isolate", node = "node-1", heal = "2s" }]
//!     "#,
//! )?;
//! scenario.actors.push(Actor::new("candidate", |turn| {
//!     let document = format!("leaders/{}", turn.node);
//!     let changes = vec![Change::Put(json!({}))];
//!     turn.documents.is_empty().then(|| Action { document, changes, ..Action::default() })
//! }));
//! scenario.invariants.push(Invariant::new("one leader", &["leaders"], |leaders| leaders.len() <= 1));
//! let story = run(&scenario, 1, RunOptions::default()).story.expect("both sides choose a leader");
//! assert!(story.collided);
//! println!("{story}");
//! # Ok::<(), folkmoot_sim::ScenarioError>(())
//! ```
//!
//! # A map of the source
//!
//! The hidden modules are public only for the lab, the benchmarks and the fuzzer.
//!
//! | | |
//! |---|---|
//! | [`scenario`], [`fault`], `validation`, `names` | the scenario file, and its rules |
//! | [`actor`], [`invariant`], [`expression`], `acting` | the user's own program with its tasks, and what must hold for it |
//! | `expectations` | the tables `[[expect]]` |
//! | [`story`], `evidence`, `leases`, `plain` | the story of a failure |
//! | `plan` | the choices that a seed makes |
//! | `run`, `closing` | the phases of a run (faults, healing, deleting) and its result |
//! | `simulation` | the event loop. It owns the clients, the faults and the driver |
//! | `driver`, `events`, `programs` | the inputs and outputs of replicas, and the programs that react to them |
//! | `world` | the hosts, the network and the event queue: the context that each part gets |
//! | `links`, `processes` | the transport; processes and disks |
//! | `stops` | orderly stops, and hosts that retire when their successor is ready |
//! | `client`, `conflict_actions` | clients; people who resolve conflicts |
//! | `quorum_requests`, `flows` | questions to the voters; the workflows that a node runs |
//! | `network`, `disk`, `host`, `keys`, `rng` | the parts of a simulated world |
//! | `inject`, `evictions`, `hostile` | faults; members that are evicted and come back; a hostile member |
//! | [`workload`], `conflicting_writes`, `locks`, `decisions`, `tasks`, `placements`, `vms`, `deletion`, `fences` | clients |
//! | `task_workers`, `queues`, `fitting` | the workers of tasks; a steady stream of tasks; tasks that need resources |
//! | `cache`, `metrics` | clients of the cache; workers that publish metrics, and get work by them |
//! | `retention` | the upkeep of the nodes, and the clients whose data it removes |
//! | `knowledge` | clients that share statements, and decide their conflicts |
//! | `laws` | clients that make the writes of the reference model |
//! | `messages` | senders and receivers of messages |
//! | `deposits` | clients that read, change and write under locks |
//! | `repeats` | clients that number their writes, and repeat them |
//! | `services`, `instances` | mock services and instances that the nodes check |
//! | `checkpoints` | chains of checkpoints, and a restore at the end |
//! | `alert_tests` | tests that cause the condition of each built-in alert |
//! | `oracle`, [`exemption`] | the invariants, one file each; the cases in which the manual lets them pass |
//! | `shrink`, [`report`] | reducing a failing run; JSON and JUnit reports |
//! | [`probe`], [`trace`] | events that must occur in at least one run; the steps of a run |
//!
//! Nothing here does I/O or reads a clock. All randomness comes from the seed.

#![warn(missing_docs)]

mod acting;
pub mod actor;
mod ageing;
#[cfg(test)]
mod alert_tests;
mod bandwidth;
mod cache;
mod checkpoints;
mod client;
mod closing;
mod conflict_actions;
mod conflicting_writes;
#[doc(hidden)]
pub mod decisions;
mod deletion;
mod deposits;
mod disk;
mod driver;
mod events;
mod evictions;
mod evidence;
pub mod exemption;
mod expectations;
pub mod expression;
pub mod fault;
mod fences;
mod fitting;
mod flows;
#[doc(hidden)]
pub mod fuzz;
mod history;
mod host;
mod hostile;
mod inject;
mod instances;
pub mod invariant;
mod keys;
mod knowledge;
mod laws;
mod leased;
#[doc(hidden)]
pub mod leases;
mod links;
mod locks;
#[cfg(test)]
mod lost_lease_tests;
mod merges;
mod messages;
mod metrics;
mod names;
mod nat;
#[doc(hidden)]
pub mod network;
mod oracle;
#[cfg(test)]
mod own_program_tests;
mod placements;
mod plain;
mod plan;
mod preset_members;
pub mod probe;
mod processes;
mod programs;
#[cfg(test)]
mod queue_speed_tests;
mod queues;
mod quorum_requests;
mod repeats;
pub mod report;
mod retention;
#[doc(hidden)]
pub mod rng;
mod run;
mod run_metrics;
pub mod scenario;
mod services;
mod shrink;
mod simulation;
mod stops;
pub mod story;
#[cfg(test)]
mod task_actor_tests;
mod task_workers;
mod tasks;
pub mod trace;
mod validation;
mod vms;
pub mod workload;
mod world;

pub use folkmoot_core::engine::Mutant;
pub use names::node_name;
pub use oracle::Finding;
#[doc(hidden)]
pub use oracle::voters;
pub use plan::Plan;
pub use run::{RunOptions, RunOutcome, run, run_plan, run_with_progress};
pub use run_metrics::RunMetrics;
pub use scenario::{Scenario, ScenarioError};
pub use shrink::{Shrunk, shrink};
pub use world::{HookChoice, Statistics};
