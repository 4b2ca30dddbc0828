//! The subcommands of `cache`.

use clap::{ArgGroup, Args, Subcommand};
use folkmoot_contract::{CacheEntry, CacheSelection};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::cache::{CacheStatistics, Stored};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, bytes};
use serde_json::Value;

use super::run::{self, CacheRunArgs};
use crate::input;
use crate::shared_args::RemoteArgs;

/// Cache the results of tools and commands.
///
/// An entry has a tool and a key. The tool is any name that you choose. Each node keeps 1,000 entries for 5 minutes,
/// unless its settings say otherwise. An entry stays on one node, unless you add --replicate. An invalidation reaches
/// all nodes. None of these commands needs a quorum.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot cache run dns --ttl 1m -- getent hosts localhost  # runs it only after a miss
  folkmoot cache put search 'rust crdt' '[1,2]' --tag web --replicate
  folkmoot cache get search 'rust crdt'
  folkmoot cache rm search 'rust crdt'                       # one entry
  folkmoot cache rm search                                   # all entries of a tool
  folkmoot cache rm --tag web                                # a group of entries
  folkmoot cache run dns --keys hosts.txt -- getent hosts {}
  folkmoot cache run dns --key oak -- getent hosts oak       # uses the warmed entry oak
  folkmoot cache ls")]
pub enum CacheCommand {
    /// Print the cached output of a command, or run the command and cache its output
    ///
    /// Concurrent calls at one node run the command once. Only the stdout of a successful command is cached. The
    /// command gets no stdin, and no variables that describe your terminal or login, such as $TERM and $SHLVL. The exit
    /// code is that of the command. If the node does not answer, the command runs without the cache.
    Run(CacheRunArgs),
    /// Print a cached value as JSON. The exit code is 4 if there is none
    Get {
        /// The name of the tool
        tool: String,
        /// The key of the entry
        key: String,
    },
    /// Store a value
    Put {
        /// The name of the tool
        tool: String,
        /// The key of the entry
        key: String,
        /// The value, as JSON or as text; `-` reads JSON from stdin
        #[arg(allow_negative_numbers = true)]
        value: String,
        #[command(flatten)]
        keep: KeepArgs,
    },
    /// Invalidate entries on all nodes, including values that are still being computed
    #[command(group(ArgGroup::new("what").required(true).multiple(true).args(["tool", "tag", "all"])))]
    Rm {
        /// Only the entries of this tool
        tool: Option<String>,
        /// Only the entry with this key
        #[arg(conflicts_with = "tag")]
        key: Option<String>,
        /// Only the entries with this tag
        #[arg(long)]
        tag: Option<String>,
        /// All entries of all tools
        #[arg(long, conflicts_with_all = ["tool", "tag"])]
        all: bool,
    },
    /// Show what this node's cache holds: its size, hits and misses, or the keys of one tool
    ///
    /// The most recently used key comes first. A copy from another node is listed only after its first use here.
    Ls {
        /// List the keys of this tool
        tool: Option<String>,
        /// The maximum number of keys to list
        #[arg(long, value_name = "N", default_value_t = 1_000)]
        limit: u64,
    },
}

#[derive(Debug, Args)]
pub struct KeepArgs {
    /// The time to live [default: the node's setting `cache_ttl`]
    #[arg(long, value_name = "DURATION")]
    pub ttl: Option<Millis>,
    /// Add the entry to a group that you can invalidate. You can repeat this option
    #[arg(long = "tag", value_name = "TAG")]
    pub tags: Vec<String>,
    /// Give the other nodes a copy
    #[arg(long)]
    pub replicate: bool,
}

impl KeepArgs {
    pub fn entry(&self, key: String, value: Value, lease: Option<String>) -> CacheEntry {
        let ttl_ms = self.ttl.map(|ttl| ttl.0);
        let tags = self.tags.clone();
        CacheEntry { key, value, lease, ttl_ms, tags, replicate: self.replicate }
    }

    /// Describes the result of storing an entry.
    pub fn describe(&self, outcome: Stored) -> &'static str {
        match outcome {
            Stored::Local if self.replicate => {
                "cached on this node only: the value is above 128 KiB, or the node cannot write"
            }
            Stored::Local => "cached on this node",
            Stored::Replicated => "cached on this node; the other nodes get a copy",
            Stored::Invalidated => "not cached: the entry was invalidated while the command ran",
            Stored::Superseded => "not cached: a value from another node arrived while the command ran",
            Stored::LeaseLost => "not cached: another caller took over, or the node restarted",
        }
    }
}

pub async fn cache(RemoteArgs { api, command }: RemoteArgs<CacheCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let cache = client.cache();
    match command {
        CacheCommand::Run(args) => run::run(&client, args, output).await,
        CacheCommand::Get { tool, key } => output.answer(cache.get(&tool, &key).await?, |hit| hit.value.to_string()),
        CacheCommand::Put { tool, key, value, keep } => {
            let value = if value == "-" { input::body(&value)? } else { input::value(&value)? };
            let stored = cache.put(&tool, &keep.entry(key, value, None)).await?;
            output.answer(stored, |stored| keep.describe(stored.outcome).to_owned())
        }
        CacheCommand::Rm { tool, key, tag, all: _ } => {
            let selection = CacheSelection { key, tag };
            let done = match tool {
                Some(tool) => cache.invalidate(&tool, &selection).await?,
                None => cache.invalidate_in_all_tools(&selection).await?,
            };
            output.answer(done, |done| match done.removed {
                0 => "invalidated; no entry in this node's memory matched".to_owned(),
                1 => "invalidated; this node removed 1 entry".to_owned(),
                removed => format!("invalidated; this node removed {removed} entries"),
            })
        }
        CacheCommand::Ls { tool: Some(tool), limit } => {
            let keys = cache.list(&tool, limit).await?;
            let empty = format!("this node has no entry of the tool `{tool}` in its memory");
            output.rows(Table::new(["KEY"]).if_empty(empty), &keys.items, |item| [item.key.clone()])
        }
        CacheCommand::Ls { tool: None, .. } => output.answer(cache.statistics().await?, describe),
    }
}

fn describe(now: &CacheStatistics) -> Block {
    let rate = now.hit_rate.map_or_else(|| "none yet".to_owned(), |rate| format!("{:.1} %", rate * 100.0));
    let lines = [
        format!("entries   {} of {}", now.entries, now.entries_max),
        format!("memory    {} of {}", bytes(now.bytes as u64), bytes(now.bytes_max as u64)),
        format!("copies    {}", now.copies),
        format!("hit rate  {rate}"),
        format!("hits      {}: {} after a wait, {} from copies", now.hits, now.hits_after_wait, now.hits_from_copies),
        format!("misses    {}", now.misses),
        format!("values    {} stored, {} refused, {} being computed", now.stored, now.refused, now.filling),
        format!("removed   {} evicted, {} expired, {} invalidated", now.evicted, now.expired, now.invalidated),
    ];
    Block(lines.join("\n"))
}
