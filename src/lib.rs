//! Folkmoot: a replicated state store for fleets.
//!
//! A [`Node`](node::Node) stores documents on its host, and answers reads and writes without asking other nodes. The
//! nodes exchange their changes until all have the same state. Concurrent writes are merged by the type of their field.
//! If they cannot be merged, both values stay visible as siblings.
//!
//! ```
//! use folkmoot::document::Edit;
//! use folkmoot::node::Node;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Debug, PartialEq, Serialize, Deserialize)]
//! struct Vm {
//!     power_state: String,
//!     #[serde(default)]
//!     restarts: i64,
//! }
//!
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // A single node in memory. `.data_dir(…)` stores the data, and `.listen(…)` and `.join(…)` make a cluster.
//! let node = Node::builder().name("worker-1").start().await?;
//!
//! let vms = node.collection::<Vm>("vms")?;
//! vms.put("vm-1", &Vm { power_state: "running".into(), restarts: 0 }).await?;
//! vms.edit("vm-1", vec![Edit::Incr { field: "restarts".into(), by: 1 }]).await?;
//! vms.update("vm-1", |vm| vm.power_state = "stopped".into()).await?;
//!
//! assert_eq!(vms.get("vm-1")?, Some(Vm { power_state: "stopped".into(), restarts: 1 }));
//! node.shutdown().await;
//! # Ok(())
//! # }
//! ```
//!
//! `examples/embed.rs` shows two nodes. The README explains the daemon and the HTTP API. Read ARCHITECTURE.md if you
//! want to change Folkmoot.
//!
//! # Layers
//!
//! The table starts with the lowest layer. Each layer imports only lower ones. The layers up to [`engine`] use no I/O,
//! no clock, no randomness and no async. Together with the simulator, they are the crate `folkmoot-core`.
//!
//! | | |
//! |---|---|
//! | [`clock`] | ids, dots, version vectors, hybrid time |
//! | [`crdt`] | the field types |
//! | [`document`] | cells, documents, schemas, batches, the codec |
//! | [`conflict`] | rules that choose or merge concurrent values |
//! | [`history`] | the ledger of overruled values, and the signed audit log of findings and decisions |
//! | [`query`] | filters, sort keys and indexes |
//! | [`engine`] | the replica: inputs and a time go in, outputs come out |
//! | [`domain`] | workers, tasks, VMs, agents, capacity, knowledge, partitions, and their workflows |
//! | [`sim`] | the simulator: it runs the replica in virtual time, injects faults, and checks the results |
//! | [`store`], [`net`], [`telemetry`] | disks; links; logs and metrics |
//! | [`node`] | a running node, and the handles that programs use |
//! | [`contract`] | requests and responses of the HTTP API |
//! | [`api`], [`client`] | the HTTP API, and a client of it |
//! | [`terminal`], [`lab`], [`cli`] | output and exit codes; experiments; the commands |

#[cfg(feature = "client")]
pub use folkmoot_client as client;
pub use folkmoot_contract as contract;
pub use folkmoot_core::{clock, conflict, crdt, document, engine, history, query};
pub use folkmoot_fleet as domain;
#[cfg(feature = "node")]
pub use folkmoot_node as node;
#[cfg(feature = "server")]
pub use folkmoot_server as api;
#[cfg(feature = "sim")]
pub use folkmoot_sim as sim;

/// The pages with Rust examples. `cargo test --doc` compiles these examples.
#[cfg(doctest)]
mod pages {
    #[doc = include_str!("../README.md")]
    mod readme {}
    #[doc = include_str!("../docs/cache.md")]
    mod cache {}
    #[doc = include_str!("../docs/capacity.md")]
    mod capacity {}
    #[doc = include_str!("../docs/clients.md")]
    mod clients {}
    #[doc = include_str!("../docs/conflicts.md")]
    mod conflicts {}
    #[doc = include_str!("../docs/find.md")]
    mod find {}
    #[doc = include_str!("../docs/locks.md")]
    mod locks {}
    #[doc = include_str!("../docs/messages.md")]
    mod messages {}
    #[doc = include_str!("../docs/partitions.md")]
    mod partitions {}
    #[doc = include_str!("../docs/replicas.md")]
    mod replicas {}
    #[doc = include_str!("../docs/teams.md")]
    mod teams {}
    #[doc = include_str!("../docs/vms.md")]
    mod vms {}
    #[doc = include_str!("../docs/workers.md")]
    mod workers {}
}
