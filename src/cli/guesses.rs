//! Finds the command that somebody means with a wrong guess, such as a command of etcdctl, consul, redis-cli, kubectl
//! or nomad. A guess is never run, because the same words can delete different things in another tool.

use clap::Command;

use crate::usage::descendants;

/// Guesses that no rule finds, and the commands for that job. Commas separate several guesses or commands.
const PHRASES: &[(&str, &str)] = &[
    // Documents
    (
        "set, setnx, mset, write, insert, replace, kv set, kv write, var put",
        "put COLLECTION/ID JSON, patch COLLECTION/ID JSON",
    ),
    ("hset, hmset, hdel, update, edit, merge, label, annotate", "patch COLLECTION/ID JSON"),
    ("create, add, new", "put COLLECTION/ID JSON, set add, task create, vm create, token create"),
    ("apply", "put COLLECTION/ID JSON, import FILE, schema put"),
    ("read, cat, show, describe, inspect, exists, type, mget, hget, hgetall, hkeys", "get COLLECTION/ID"),
    ("smembers, sismember, scard, set ls, set show, set get, counter get, counter show", "get COLLECTION/ID"),
    ("keys, scan, dbsize, count, collection, namespace, ns, api-resources", "ls, ls COLLECTION"),
    ("find, query, select, filter, search", "ls COLLECTION --where CONDITION, nearest"),
    ("remove, unlink, unset, destroy, drop, purge", "rm COLLECTION/ID, set rm"),
    ("incrby, decr, decrby, hincrby, inc, increment, decrement, counter", "incr COLLECTION/ID FIELD AMOUNT"),
    ("sadd", "set add"),
    ("srem", "set rm"),
    ("expire, ttl, setex, persist", "schema --help  # a field with ttl_ms expires"),
    ("index, explain", "schema show COLLECTION, schema put"),
    ("schema check", "schema put COLLECTION FILE --dry-run"),
    ("txn, multi, cas", "put --help  # for conditions; a transaction of several documents needs a client"),
    ("monitor, follow, tail", "watch, timeline"),
    ("dump", "export"),
    ("load", "import"),
    // The past
    ("log, event", "timeline, history COLLECTION/ID"),
    ("audit, history audit, timeline ls", "timeline"),
    ("timeline tail, history audit tail", "timeline --follow, timeline --newest --limit 10"),
    ("history audit verify", "timeline verify"),
    ("history audit patterns", "timeline patterns"),
    ("history audit rollback-points", "timeline rollback-points"),
    ("history audit export", "timeline export"),
    ("history audit import", "timeline import"),
    ("undo, revert, rollback, rollout, undelete", "restore, conflicts undo"),
    ("revision, blame, history ls, history show, history get", "history COLLECTION/ID, timeline"),
    ("compact, compaction, defrag, gc, system gc", "config show  # a node frees its space by itself"),
    ("backup, save, bgsave, snapshot save, checkpoint save", "checkpoint create"),
    ("snapshot restore, checkpoint restore, backup restore", "run --restore CHECKPOINT"),
    ("snapshot verify, backup verify, checkpoint check", "checkpoint verify"),
    // Nodes
    ("start, serve, server, daemon, init, up, bootstrap, agent -dev, agent -server, agent -client", "run"),
    ("agent start, agent run", "run"),
    ("join, members add, members join, cluster join, cluster meet, replicaof", "invite, run --join STRING"),
    ("info, ping, health, endpoint, stat, cluster-info, agent-info, cluster info, cluster status", "status"),
    ("cluster health, dashboard, ui, metric", "status"),
    ("cluster nodes, cluster members, cluster ls, cluster show", "members ls"),
    ("leader, move-leader, quorum, raft, operator, voter, members voters, members promote", "members ls --voters"),
    ("sync, flush, delivered", "delivery"),
    ("evict, force-leave, members force-leave, cluster forget", "members rm"),
    ("cordon, drain, maint, members drain, members eligibility, worker cordon", "worker drain"),
    ("uncordon, undrain, worker uncordon, worker undrain", "worker drain --undo"),
    ("members status, top nodes", "members ls, top"),
    ("cluster stop, cluster down", "cluster kill NODE  # Ctrl-C stops the whole local cluster"),
    ("client, connection, members connections", "members peers --clients"),
    ("check, validate, diagnose", "doctor"),
    ("debug", "doctor bundle"),
    ("alarm, alerts ls, alerts show", "alerts"),
    ("keygen", "invite --new, config new-key"),
    ("tls, ca, cert, certificate, keys ca", "keys show --ca"),
    ("config set, config put, reload", "run --help  # a node reads its settings when it starts"),
    ("login", "token create"),
    ("version", "--version"),
    // Coordination
    ("lock, elect, exec", "lock run NAME -- COMMAND, lock ls"),
    ("unlock, lock unlock, lease revoke, session destroy", "lock release"),
    ("lease grant, session create", "lock acquire"),
    ("lease keep-alive", "lock renew"),
    ("lock runs", "lock show NAME --runs, lock run NAME -- COMMAND"),
    ("task start", "task progress ID --token TOKEN"),
    ("task rm", "rm tasks/ID, task cancel"),
    ("task stop, task kill, stop", "task cancel, vm stop"),
    ("task run, job dispatch, lpush, rpush, push, enqueue, submit", "task create --queue QUEUE"),
    ("queue add, queue put, queue create, queue enqueue, queue submit, queue push", "task create --queue QUEUE"),
    (
        "lpop, rpop, blpop, brpop, pop, dequeue, queue pop, queue get, queue next, queue claim",
        "task claim --queue QUEUE",
    ),
    ("task work, queue run, worker run, worker start", "queue work"),
    ("task logs, task result, task wait, wait", "task show"),
    ("llen, lrange", "queue ls, task ls --queue QUEUE"),
    ("queue retry", "task retry --queue QUEUE"),
    ("queue rm", "queue set QUEUE --retention DURATION, task cancel"),
    ("publish, event fire", "message send"),
    ("subscribe, psubscribe", "message ls NAME --watch, watch"),
    ("message rm", "message ack"),
    ("message watch", "message ls NAME --watch"),
    ("vm rm", "rm vms/ID"),
    ("vm restart, vm reboot", "vm stop, vm start"),
    ("vm failover", "vm set ID --failover MODE"),
    ("vm grow", "vm set ID --disk DISK=MIB"),
    ("vm snapshot", "vm set ID --snapshot NAME"),
    ("worker publish", "worker update ID METRIC=NUMBER"),
    ("worker capacity reclaim", "worker capacity give-back WORKER --replica ID"),
    ("worker rm", "rm workers/ID, worker leave"),
    ("catalog, catalog services, health service", "service ls"),
    ("catalog nodes", "members ls"),
    ("service events", "service show NAME --events"),
    ("flushall, flushdb", "rm --help, cache rm --all"),
    ("cache warm", "cache run TOOL --keys FILE -- COMMAND"),
    ("agent heartbeat", "agent set TASK AGENT"),
    ("agent knowledge similar", "agent knowledge ls --similar TEXT, agent knowledge ls --similar-id ID"),
    // Conflicts
    ("conflicts rm", "conflicts resolve"),
    ("conflicts reopen", "conflicts undo ID --decision"),
    ("conflicts policy preview", "conflicts policy test POLICY"),
    ("conflicts advisor eval", "conflicts advisor show --accuracy"),
    ("conflicts advisor explain", "conflicts advisor show CONFLICT"),
];

/// Arguments of other tools: the commands of ours on which people try them, the arguments, and the commands for that
/// job. No commands means any. [`WORD`] is a surplus word.
const ARGUMENTS: &[(&str, &str, &str)] = &[
    ("get", "--prefix, --recurse, --recursive, -r, --keys-only, --all, --from-key", "ls COLLECTION, export COLLECTION"),
    ("get", "--field, --select, --raw, --print-value-only, WORD", "ls COLLECTION/ID --select FIELD"),
    ("get", "--rev, --revision, --version", "history COLLECTION/ID, get COLLECTION/ID --at VERSION"),
    ("restore", "--rev, --revision, --version, --to", "history COLLECTION/ID, restore COLLECTION/ID --at VERSION"),
    ("watch", "--rev, --revision, --from", "watch COLLECTION --since TIME"),
    ("watch", "WORD", "watch COLLECTION --json  # prints a line for each change"),
    ("ls", "--filter, --selector, -l", "ls COLLECTION --where CONDITION"),
    ("ls, watch, rm, export", "--prefix, --recurse, --recursive, -r, --all", "'COLLECTION/PREFIX*'"),
    ("nearest", "--prefix", "'COLLECTION/PREFIX*' QUERY"),
    ("timeline", "--prefix", "--document 'COLLECTION/PREFIX*'"),
    ("conflicts ls", "--collection", "COLLECTION"),
    ("cluster settle", "--within, --timeout", "--wait DURATION"),
    ("put, patch", "--ttl, --lease, --expire", "schema --help  # a field with ttl_ms expires"),
    ("put, patch", "WORD", r#"COLLECTION/ID '{"FIELD":"VALUE"}'"#),
    ("put, patch", "--cas, --modify-index", "COLLECTION/ID JSON --if-match ETAG"),
    ("lock acquire, lock run, task claim, vm run", "--ttl", "--lease DURATION"),
    ("lock acquire, lock run, task claim, vm run", "--timeout", "--wait DURATION"),
    ("task create", "WORD", "task create --queue QUEUE --payload JSON"),
    ("task ls", "WORD", "task ls --queue QUEUE"),
    ("token create", "--read-only, --readonly, --read, --policy", "token create NAME --role read"),
    ("", "-o, --output, --format, -w, --write-out", "--json"),
    ("", "--endpoints, --addr, --address, --http-addr, --server, --host", "--api URL"),
];
/// Stands for any argument that is not an option.
const WORD: &str = "WORD";

/// Other names for our groups. The empty name stands for the commands that read and write documents.
const NOUNS: &[(&str, &str)] = &[
    ("kv, var, doc, document, configmap", ""),
    ("node, server, host, peer", "members"),
    ("job, alloc, allocation", "task"),
    ("pod, deployment", "vm"),
    ("svc", "service"),
    ("lease, session, mutex", "lock"),
    ("snapshot, backup", "checkpoint"),
    ("acl, user, role, auth", "token"),
    ("keyring", "keys"),
    ("setting", "config"),
    ("msg", "message"),
];

/// Verbs that people use, and our verbs for that job. The first one that the group has is meant.
const VERBS: &[(&str, &str)] = &[
    ("ls, all, query, find, search, members, keys, stat, tail, watch", "ls, show"),
    ("show, get, read, describe, info, inspect, view, cat, health, timetolive", "show, get, ls"),
    ("status", "show, ls"),
    ("rm, remove, destroy, purge, drop, evict, forget, revoke, deregister, clear, flush", "rm, release, leave"),
    (
        "add, create, new, register, submit, push, publish, grant, take",
        "create, add, register, put, send, acquire, join",
    ),
    ("put, set, update, edit, patch, apply, write", "put, set, update, create, add"),
    ("finish, done, ack", "complete"),
    ("extend, refresh, keep-alive, heartbeat", "renew"),
    ("move", "migrate"),
];

/// The commands that the user may mean, without the word `folkmoot`. `path` has the commands that the line names, and
/// `rest` the words after them. `is_unknown` says that the first of these words had to be a subcommand.
pub(super) fn meant(root: &Command, path: &[&Command], rest: &[String], is_unknown: bool) -> Vec<String> {
    let rest: Vec<String> = rest.iter().take(3).map(|word| standard(word)).collect();
    let words: Vec<&str> = path.iter().map(|it| it.get_name()).chain(rest.iter().map(String::as_str)).collect();
    // The command that the line names is right, so a phrase must go beyond it.
    if let Some(commands) = phrase(&words, path.len() + 1).filter(|_| !path.is_empty()) {
        return commands;
    }
    let found = match (&words[..], path.last()) {
        // kubectl puts the verb first, as in `get nodes`.
        ([verb @ ("get" | "rm"), noun, ..], Some(_)) => in_group(root, noun, if *verb == "get" { "ls" } else { verb }),
        (_, Some(_)) if !is_unknown => None,
        (_, Some(group)) => below(root, group, &words, path.len()),
        (_, None) => at_top(root, &words),
    };
    found.unwrap_or_default()
}

/// The commands for the job that the user may mean with an argument that the command `name` does not take.
pub(super) fn meant_by_argument(name: &str, argument: &str) -> Vec<String> {
    let argument = if argument.starts_with('-') { argument } else { WORD };
    let applies = |commands: &str| commands.is_empty() || parts(commands).any(|command| command == name);
    let row = ARGUMENTS.iter().find(|(commands, typed, _)| applies(commands) && parts(typed).any(|it| it == argument));
    // Advice that does not begin with a command continues the one that the user has typed.
    let whole = |advice: &str| match advice.starts_with(char::is_lowercase) {
        true => advice.to_owned(),
        false => format!("{name} {advice}"),
    };
    row.into_iter().flat_map(|(_, _, advice)| parts(advice)).map(whole).collect()
}

fn at_top(root: &Command, words: &[&str]) -> Option<Vec<String>> {
    let first = *words.first()?;
    let second = words.get(1).copied();
    let group = |noun: &str| group_called(root, noun).filter(|(name, _)| !name.is_empty());
    phrase(words, 2)
        // Consul has two nouns, as in `acl token create`.
        .or_else(|| in_group(root, second?, words.get(2)?).filter(|_| group(first).is_some()))
        .or_else(|| in_group(root, first, second?))
        .or_else(|| in_group(root, second?, first))
        .or_else(|| Some(vec![root.find_subcommand(first)?.get_name().to_owned()]).filter(|_| group(first).is_none()))
        .or_else(|| phrase(words, 1))
        .or_else(|| group_called(root, first).map(|(name, _)| name).map(|name| or_documents(&name)))
        .or_else(|| called(root, first))
}

fn or_documents(group: &str) -> Vec<String> {
    if group.is_empty() { parts("get, ls, put, rm").map(str::to_owned).collect() } else { vec![group.to_owned()] }
}

/// Answers an unknown subcommand of a group. `depth` is the number of words that name the group.
fn below(root: &Command, group: &Command, words: &[&str], depth: usize) -> Option<Vec<String>> {
    let typed = words.get(depth)?;
    // These groups have the names of commands elsewhere, as in `set KEY VALUE` or `lock NAME COMMAND`.
    let is_data = typed.contains(['/', '*']) || words.len() > depth + 1 && !is_misspelt(group, typed);
    let own = verb_in(group, typed).map(|verb| vec![format!("{} {verb}", words[..depth].join(" "))]);
    // Inside a group, a verb that many other groups have is no help.
    own.or_else(|| phrase(&words[..depth], depth).filter(|_| is_data))
        .or_else(|| called(root, typed).filter(|places| places.len() == 1))
        .or_else(|| phrase(&words[..depth], depth).filter(|_| !is_misspelt(group, typed)))
}

/// The parser has its own hint for a word that resembles a subcommand.
fn is_misspelt(group: &Command, typed: &str) -> bool {
    group.get_subcommands().map(Command::get_name).any(|name| {
        let foreign_letters = typed.chars().filter(|letter| !name.contains(*letter)).count();
        name.get(..1) == typed.get(..1) && name.len().abs_diff(typed.len()) <= 1 && foreign_letters <= 1
    })
}

/// The command for a verb in the group that a noun stands for.
fn in_group(root: &Command, noun: &str, verb: &str) -> Option<Vec<String>> {
    let (name, group) = group_called(root, noun)?;
    phrase(&[&name, verb], 2).or_else(|| Some(vec![format!("{name} {}", verb_in(group, verb)?).trim().to_owned()]))
}

fn group_called<'c>(root: &'c Command, noun: &str) -> Option<(String, &'c Command)> {
    let name = NOUNS.iter().find(|(nouns, _)| parts(nouns).any(|it| is_same(it, noun))).map_or(noun, |row| row.1);
    if name.is_empty() {
        return Some((String::new(), root));
    }
    descendants(root).into_iter().find(|(_, it)| it.has_subcommands() && is_same(it.get_name(), name))
}

fn verb_in<'c>(group: &'c Command, verb: &str) -> Option<&'c str> {
    let ours = VERBS.iter().filter(|(verbs, _)| parts(verbs).any(|it| is_same(it, verb)));
    let mut names = [verb].into_iter().chain(ours.flat_map(|(_, ours)| parts(ours)));
    names.find_map(|name| group.find_subcommand(name).filter(|it| !it.is_hide_set())).map(Command::get_name)
}

/// All commands with this name, in any group.
fn called(root: &Command, name: &str) -> Option<Vec<String>> {
    let found = descendants(root).into_iter().filter(|(_, command)| is_same(command.get_name(), name));
    Some(found.map(|(place, _)| place).collect::<Vec<_>>()).filter(|places| !places.is_empty())
}

/// The commands for the longest phrase that begins the words. It must have at least `length_min` words.
fn phrase(words: &[&str], length_min: usize) -> Option<Vec<String>> {
    (length_min.max(1)..=words.len()).rev().find_map(|length| {
        let typed = words[..length].join(" ");
        let (_, commands) = PHRASES.iter().find(|(guesses, _)| parts(guesses).any(|guess| is_same(guess, &typed)))?;
        Some(parts(commands).map(str::to_owned).collect())
    })
}

/// Users of Redis type capitals.
fn standard(word: &str) -> String {
    match word.to_lowercase().as_str() {
        "list" => "ls".to_owned(),
        "delete" | "del" => "rm".to_owned(),
        lower => lower.to_owned(),
    }
}

/// Takes the singular for the plural, and the reverse.
fn is_same(one: &str, other: &str) -> bool {
    one.strip_suffix('s').unwrap_or(one) == other.strip_suffix('s').unwrap_or(other)
}

fn parts(list: &str) -> impl Iterator<Item = &str> {
    list.split(", ")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::Cli;

    #[test]
    fn each_advice_is_a_visible_command_with_its_own_options() {
        let mut program = Cli::command();
        program.build();
        let mut all = Vec::from_iter(PHRASES.iter().flat_map(|(_, commands)| parts(commands)).map(str::to_owned));
        for (commands, arguments, _) in ARGUMENTS {
            let names = parts(commands).map(|name| if name.is_empty() { "get" } else { name });
            all.extend(names.flat_map(|name| parts(arguments).flat_map(|typed| meant_by_argument(name, typed))));
        }
        for advice in &all {
            let mut command = &program;
            let mut is_value = false;
            for word in advice.split(' ').take_while(|word| !["--", ""].contains(word)) {
                if let Some(option) = word.strip_prefix("--") {
                    assert!(command.get_arguments().any(|it| it.get_long() == Some(option)), "{advice}");
                } else if word.starts_with(char::is_lowercase) && !word.contains('/') && !is_value {
                    command = command.find_subcommand(word).filter(|it| !it.is_hide_set()).expect(advice);
                }
                is_value = word.starts_with("--");
            }
        }
    }
}
