//! Every setting of a node. An entry has this form:
//!
//! ```text
//! /// The help of the flag. The manual shows it too.
//! ///
//! /// More text, only for the manual. Links are relative to its page.
//! key: Type = one("VALUE", parser).default("text")
//!     => the way to the node;
//! ```
//!
//! In place of `one`, a setting can be `optional`, a `list` or a `switch`. A path is `one_path` or
//! `optional_path`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use folkmoot_core::clock::{Millis, NodeId};
use folkmoot_node::store::{StoreKind, location};
use folkmoot_node::{Builder, CheckTarget, JoinSetting, LoopbackTrust, NamedCommand};
use folkmoot_server::ApiName;
use folkmoot_terminal::local::on_off;
use folkmoot_terminal::log;

use super::entry::{list, one, one_path, optional, optional_path, settings, switch};
use super::parse::{self, Parsed};
use super::setup::Pass::{ToBuilder, ToDaemon, ToSetup};
use crate::encryption::key_path;

settings! {
    /// The directory for the node's key and data. It is created if it is missing.
    data_dir: PathBuf = one_path("DIR", parse::path)
        .default_help("`$XDG_DATA_HOME/folkmoot` or `~/.local/share/folkmoot`; for the user root, `/var/lib/folkmoot`")
        => ToBuilder(Builder::data_dir);

    /// The node's name, unique in its cluster. It is also the id of the worker that the node registers for its host.
    ///
    /// `workers/<name>` describes this host.
    name: String = one("NAME", parse::name)
        .default_help("the host's name")
        => ToBuilder(Builder::name);

    /// Publish this host's CPU, memory, disk, load and uptime every 2 s.
    host_report: bool = one("on|off", on_off).default("on")
        => ToBuilder(Builder::host_report);

    /// Find peers on the local network by multicast DNS. `auto` means on, unless the node listens only on loopback
    /// addresses.
    ///
    /// A host with more than 64 IPv4 addresses never uses mDNS.
    mdns: Option<bool> = one("on|off|auto", parse::on_off_auto).default("auto").show_none_as("auto")
        => ToSetup(|setup, on| setup.mdns = on);

    /// Listen for peers on this address.
    ///
    /// With `127.0.0.1`, only nodes on this host can connect. The default is also `0.0.0.0:7118` if the node has a
    /// cluster key and has listened on that address before.
    listen: Vec<String> = list("HOST:PORT", parse::listen)
        .default("127.0.0.1:7118")
        .default_help("`127.0.0.1:7118`, or `0.0.0.0:7118` if the node has joined other hosts with a join string")
        => ToSetup(|setup, addresses| setup.listen = addresses);

    /// The address at which other hosts reach this node, if it is not the one that the node listens on. Without a port,
    /// the port of --listen applies.
    ///
    /// If you set this, `listen` defaults to `0.0.0.0:7118`. See [advertise an address](nat.md#advertise-an-address).
    advertise: Vec<String> = list("HOST[:PORT]", parse::advertise)
        .default_help("the addresses of the listener, and those that peers observe")
        => ToBuilder(|node, addresses| addresses.into_iter().fold(node, Builder::advertise));

    /// Serve the HTTP API on this address. Clients on other hosts need TLS and a token.
    ///
    /// See [TLS](tls.md). The dashboard, the WebSocket and MCP use the same address.
    api: SocketAddr = one("ADDR", parse::socket).default("127.0.0.1:7117").checks_secrets_itself()
        => ToDaemon; // `daemon::run` binds it.

    /// A DNS name of the API, or its address behind a NAT or a load balancer. The node adds it to its certificate and
    /// to client strings.
    ///
    /// See [more names of the API](tls.md#names-nat-and-load-balancers).
    api_names: Vec<Parsed<ApiName>> = list("NAME[:PORT]", parse::displayed)
        => ToSetup(|setup, names| setup.server.names = names.into_iter().map(|name| name.value).collect());

    /// Also serve the API on this Unix socket. Commands on this host use it.
    ///
    /// `off` turns the [socket](tls.md#use-the-unix-socket) off.
    socket: Option<String> = optional_path("PATH|off", location::path_or_off)
        .default_help("`api.sock` in the data directory")
        .show_none_as("<data_dir>/api.sock")
        => ToDaemon; // `daemon::run` binds it.

    /// Answer DNS queries for services and members on this address, such as 127.0.0.1:8600. DNS has no tokens.
    ///
    /// See [discovery](../fleet/discovery.md#find-instances-with-dns).
    dns: Option<SocketAddr> = optional("ADDR", parse::optional_socket).checks_secrets_itself()
        => ToDaemon; // `daemon::run` binds it.

    /// The domain of the DNS names, as in `web.service.folkmoot`.
    dns_domain: Parsed<folkmoot_server::DnsDomain> = one("DOMAIN", parse::displayed).default("folkmoot")
        => ToSetup(|setup, domain| setup.server.dns_domain = domain.value);

    /// Serve Consul's discovery API on this address, such as 127.0.0.1:8500. Clients on other hosts need TLS and a
    /// token.
    ///
    /// See [Consul's API](../fleet/consul.md).
    consul_api: Option<SocketAddr> = optional("ADDR", parse::optional_socket).checks_secrets_itself()
        => ToDaemon; // `daemon::run` binds it.

    /// The users of this host who are admins over loopback without a token, and whose nodes need no cluster key. `own`
    /// means the node's user and root, and `on` means every user. With `off`, only the Unix socket needs no token.
    ///
    /// See [programs on the same host](tokens.md#programs-on-the-same-host).
    trust_loopback: Parsed<LoopbackTrust> = one("own|on|off", parse::loopback_trust).default("own")
        => ToSetup(|setup, trust| setup.trust_loopback = trust.value);

    /// Use the certificate chain in this PEM file for the API. The node notices when the file changes.
    ///
    /// See [your own certificates](tls.md#use-your-own-certificates).
    tls_cert: Option<PathBuf> = optional_path("FILE", parse::pem_path)
        .default_help("the node issues its own certificates")
        => ToSetup(|setup, file| setup.tls_cert = file);

    /// The PEM file with the private key for --tls-cert. The node refuses a file that all users can read.
    tls_key: Option<PathBuf> = optional_path("FILE", parse::pem_path)
        => ToSetup(|setup, file| setup.tls_key = file);

    /// Join a cluster with the string that `folkmoot invite` prints. For a cluster without a key, give the address of a
    /// node.
    ///
    /// You can also add addresses to a [join string](keys.md). Without `join` and `join_file`, a node with a new data
    /// directory creates a cluster at once.
    join: Vec<JoinSetting> = list("STRING|HOST:PORT", str::parse).checks_secrets_itself()
        => ToBuilder(|node, joins| joins.into_iter().map(reveal).fold(node, Builder::join));

    /// Read the join string from this file. Other users must not be able to read the file.
    join_file: Option<PathBuf> = optional_path("FILE", parse::path)
        => ToDaemon; // `config::resolve` adds the string to `join`.

    /// Import the libp2p swarm key of an existing cluster as its first cluster key. Ignored after a rotation.
    ///
    /// Other users must not be able to read the file. See [clusters without a key](keys.md#clusters-without-a-key).
    psk: Option<PathBuf> = optional_path("FILE", parse::path)
        => ToSetup(|setup, file| setup.swarm_key_file = file);

    /// Accept connections only from the node with this id.
    allow: Vec<Parsed<NodeId>> = list("NODE_ID", parse::displayed)
        .default_help("every node with the cluster key")
        => ToSetup(|setup, nodes| setup.allow = nodes.iter().map(|node| node.value).collect());

    /// The store: sled, redb, or memory (all data is lost when the node stops).
    ///
    /// With `memory`, a restart also loses the node's votes, and `/readyz` succeeds before it votes again. So note the
    /// version that `folkmoot members ls --voters` shows before you restart a voter. Restart the next voter only when
    /// that version has risen and the output does not say `changing`. Otherwise the cluster can lose its quorum and
    /// need `folkmoot members recover`. `sled` and `redb` write equally fast. You cannot change the store of an
    /// existing data directory.
    store: StoreKind = one("sled|redb|memory", str::parse).default("sled")
        => ToBuilder(Builder::store);

    /// Encrypt the data directory and the checkpoints with the key in this file. `folkmoot config new-key` makes one.
    /// Give the key at every start, including the first.
    ///
    /// You cannot add [encryption](encryption.md) to an existing data directory.
    encryption_key_file: Option<PathBuf> = optional_path("FILE", key_path)
        .default_help("the key in `$FOLKMOOT_ENCRYPTION_KEY`, the systemd credential folkmoot.key, or no encryption")
        => ToDaemon; // `encryption::node_key` reads it, because a restore needs the key before the node starts.

    /// Keep the history of documents on this node. With `off`, the node asks a member that keeps it. `auto` keeps it
    /// unless the node is ephemeral.
    ///
    /// See [history](../data/history.md).
    history: Option<bool> = one("on|off|auto", parse::on_off_auto).default("auto").show_none_as("auto")
        => ToSetup(|setup, on| setup.keeps_history = on);

    /// Delete history that is older than this.
    ///
    /// Choose more than the time that you need to notice a mistake.
    history_age: Parsed<u64> = one("DURATION", parse::age).default("7d")
        => ToSetup(|setup, age| setup.history.age_ms = age.value);

    /// Delete the oldest history if it needs more space than this.
    history_size: Parsed<u64> = one("SIZE", parse::size).default("2GiB")
        => ToSetup(|setup, size| setup.history.bytes = size.value);

    /// The maximum size of the data directory. Near this size, the node deletes old history, and then old checkpoints.
    ///
    /// Set it if other programs share the disk. See [disk](operate.md#plan-the-disk).
    disk_budget: Option<Parsed<u64>> = optional("SIZE", parse::size)
        .default_help("what the disk has room for")
        => ToBuilder(|builder, size| builder.disk_budget(size.map(|size| size.value)));

    /// The memory that the node may use. At this size, it refuses writes that add data.
    ///
    /// Set it if other programs share the host. See [memory](operate.md#plan-the-memory).
    memory_budget: Option<Parsed<u64>> = optional("SIZE", parse::size)
        .default_help("two thirds of the memory of the cgroup or the host")
        => ToBuilder(|builder, size| builder.memory_budget(size.map(|size| size.value)));

    /// Remember idempotency keys for this long. Choose more than the time for which your clients repeat a write. Use
    /// the same value on all nodes.
    ///
    /// See [retries](../data/retries.md).
    idempotency_age: Millis = one("DURATION", parse::key_age).default("24h")
        => ToSetup(|setup, age| setup.idempotency.age = duration(age));

    /// Refuse writes with new idempotency keys while the node remembers this many. Each key takes about 500 bytes of
    /// memory on every node.
    idempotency_keys: usize = one("N", parse::key_count).default("500000")
        => ToSetup(|setup, count| setup.idempotency.keys_max = count);

    /// The maximum number of entries in the cache. Raise it if `folkmoot cache ls` shows many evicted entries and a
    /// low hit rate.
    ///
    /// The [cache](../fleet/cache.md) can have up to 100,000 entries.
    cache_entries: usize = one("N", parse::cache_entries).default("1000")
        => ToSetup(|setup, count| setup.cache.entries = count);

    /// The maximum memory of the cache.
    ///
    /// Above it, the node evicts entries.
    cache_size: Parsed<u64> = one("SIZE", parse::size).default("64MiB")
        => ToSetup(|setup, size| setup.cache.bytes = size.value.try_into().unwrap_or(usize::MAX));

    /// The default time to live of a cache entry. Choose the age at which a result is too old to use.
    cache_ttl: Millis = one("DURATION", parse::cache_ttl).default("5m")
        => ToSetup(|setup, ttl| setup.cache.ttl = duration(ttl));

    /// The addresses that health checks of services may connect to: loopback, private, internal (both), public, none,
    /// or a network like 10.1.0.0/16. Any client that can register a service can make the node connect to them.
    ///
    /// See [targets](../fleet/services.md#restrict-the-targets).
    check_targets: Vec<CheckTarget> = list("TARGET", str::parse).default("internal")
        => ToSetup(|setup, targets| setup.checks.targets = targets);

    /// Define a shell command that a service can name as its check.
    ///
    /// Write each [command](../fleet/services.md#check-with-a-command-and-restart-a-service) as `NAME=COMMAND` or
    /// `NAME for SERVICES=COMMAND`. In an environment variable, a command cannot contain a comma.
    check_commands: Vec<NamedCommand> = list("NAME=COMMAND", str::parse)
        => ToSetup(|setup, commands| setup.checks.check_commands = commands);

    /// Define a shell command that a service can name as its recovery, and the services that may use it, as in
    /// 'restart-db for db=systemctl restart postgresql'.
    ///
    /// In an environment variable, a command cannot contain a comma.
    recovery_commands: Vec<NamedCommand> = list("NAME for SERVICES=COMMAND", NamedCommand::parse_recovery)
        => ToSetup(|setup, commands| setup.checks.recovery_commands = commands);

    /// The name of this host's region. The voters are spread over the regions. Above 32 members, a member that gets a
    /// change from another region forwards it within its own region.
    ///
    /// This saves traffic between regions.
    region: String = one("NAME", parse::region).default("").default_help("none")
        => ToBuilder(Builder::region);

    /// Let tests cut or delay this node's links and shift its clock, through /v1/chaos.
    chaos: bool = switch()
        => ToBuilder(Builder::chaos);

    /// Let other hosts use the API without TLS and tokens, and let peers connect without a key or --allow. Anyone can
    /// then read and write. Browsers on other hosts still need HTTPS.
    insecure: bool = switch()
        => ToSetup(|setup, on| setup.server.insecure = on);

    /// The maximum time by which a write's timestamp may be ahead of this host's clock. A larger difference raises an
    /// alert. Use twice the expected error of your clocks. With a higher value, it takes longer to detect a wrong
    /// clock.
    ///
    /// A lower value causes false alerts. The name of the alert is `skewed`.
    max_clock_skew: Millis = one("DURATION", parse::skew).default("500ms")
        => ToBuilder(|node, skew| node.max_clock_skew(duration(skew)));

    /// Let this node become a voter. Choose `off` for a node that is often away, such as a laptop or an agent.
    ///
    /// The node still gets locks. If it is the only [voter](../fleet/locks.md#voters), it votes until another member
    /// can.
    vote: bool = one("on|off", on_off).default("on")
        => ToBuilder(Builder::vote);

    /// Replace a voter with another member if the voter is unreachable for this long.
    ///
    /// The minimum is `5s`. A voter that stops in good order is replaced without this wait. Choose a time that is a
    /// little longer than the reboot of a host that has crashed. Until the replacement, the cluster can survive fewer
    /// failures of [voters](../fleet/locks.md#voters).
    replace_voters_after: Millis = one("DURATION", parse::patience).default("2m")
        => ToBuilder(|node, time| node.replace_voters_after(duration(time)));

    /// Mark this node as one that does not return, such as an autoscaled host.
    ///
    /// It does not vote, and its loss raises no alert. See [autoscaling](autoscaling.md).
    ephemeral: bool = switch()
        => ToSetup(|setup, on| setup.is_ephemeral = on);

    /// End the membership of this node if the voters cannot reach it for this long.
    ///
    /// The minimum is `5s`. If the node returns, it is a member again, and its writes arrive.
    expire_after: Option<Millis> = optional("DURATION", parse::patience)
        .default_help("`72h`, or `5m` for an ephemeral node")
        => ToBuilder(|node, time| node.expire_after(time.map(duration)));

    /// Let the cluster forget this node, if it is ephemeral, this long after it has expired or left.
    ///
    /// The minimum is `5s`. If the node returns later, it [joins as a new member](autoscaling.md#forgotten-hosts).
    forget_after: Option<Millis> = optional("DURATION", parse::patience)
        .default_help("`24h`")
        => ToBuilder(|node, time| node.forget_after(time.map(duration)));

    /// Write checkpoints to this directory, or to s3://BUCKET/PREFIX. Choose a place that survives the loss of this
    /// host. The changes between checkpoints are shipped there too.
    ///
    /// See [checkpoints](checkpoints.md).
    checkpoint_to: Option<String> = optional_path("DIR|URL", location::destination)
        .default_help("`checkpoints` in the data directory")
        .show_none_as("<data_dir>/checkpoints")
        => ToSetup(|setup, place| setup.checkpoints.destination = place);

    /// The time between two checkpoints.
    ///
    /// Give at least `1s`, or `off`. With `off`, this node also ships no changes. With the store `memory`, the node
    /// writes checkpoints only if you set `checkpoint_to`.
    checkpoint_every: Option<Millis> = one("DURATION|off", parse::interval).default("5m").show_none_as("off")
        => ToSetup(|setup, time| setup.checkpoints.every = time.map(duration));

    /// Keep the N newest checkpoints.
    ///
    /// See [how many to keep](checkpoints.md#choose-how-many-to-keep).
    keep_last: usize = one("N", parse::kept).default("12")
        => ToSetup(|setup, count| setup.checkpoints.keep.last = count);

    /// Also keep the newest checkpoint of each of N hours.
    keep_hourly: usize = one("N", parse::kept).default("24")
        => ToSetup(|setup, count| setup.checkpoints.keep.hourly = count);

    /// Also keep the newest checkpoint of each of N days.
    keep_daily: usize = one("N", parse::kept).default("7")
        => ToSetup(|setup, count| setup.checkpoints.keep.daily = count);

    /// A TOML file that tunes the built-in alerts, adds your own rules, and names a webhook. See docs/cluster/alerts.md.
    ///
    /// It shows how to [tune an alert](alerts.md#tune-a-built-in-alert).
    alerts_file: Option<PathBuf> = optional_path("FILE", parse::path)
        => ToSetup(|setup, file| setup.alerts_file = file);

    /// An OpenAI-compatible embeddings endpoint and its model, such as `http://127.0.0.1:11434/v1#all-minilm`. The node
    /// sends texts there, to compare and find them by meaning.
    ///
    /// See [compare by meaning](../fleet/knowledge.md#compare-by-meaning).
    embeddings: Option<Parsed<folkmoot_node::EmbeddingsEndpoint>> = optional("URL#MODEL", parse::embeddings)
        => ToBuilder(|node, endpoint| endpoint.into_iter().map(|it| it.value).fold(node, Builder::embeddings));

    /// The lowest level to log: off, error, warn, info, debug or trace. Modules can have their own, as in
    /// warn,folkmoot_node::net=debug.
    ///
    /// If you give only modules, the others stay at `info`. The log goes to stderr.
    log: String = one("FILTER", log::parse_filter).default("info")
        => ToDaemon; // `run::start_log` applies it.

    /// With `json`, each line on stderr is a JSON object, and so is the line that says that the node is ready.
    ///
    /// See [collect the log](operate.md#collect-the-log).
    log_format: String = one("text|json", parse::log_format).default("text")
        => ToDaemon; // `run::run_node` applies it.
}

pub fn keys() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().map(|setting| setting.key)
}

fn duration(time: Millis) -> Duration {
    Duration::from_millis(time.0)
}

fn reveal(join: JoinSetting) -> String {
    match join {
        JoinSetting::Address(address) => address,
        JoinSetting::String(string) => string.reveal(),
    }
}
