//! The names of a node's settings. `folkmoot run` and the commands that look for its socket must agree on them.

/// The keys and their defaults. `config show` prints them in this order. The first two defaults depend on the host.
pub const DEFAULTS: [(&str, Option<&str>); 40] = [
    ("data_dir", None),
    ("name", None),
    ("host_report", Some("on")),
    ("mdns", Some("auto")),
    ("listen", Some("/ip4/127.0.0.1/tcp/7118")),
    ("api", Some("127.0.0.1:7117")),
    ("api_names", None),
    ("socket", None),
    ("trust_loopback", Some("on")),
    ("tls_cert", None),
    ("tls_key", None),
    ("join", None),
    ("join_file", None),
    ("psk", None),
    ("allow", None),
    ("store", Some("sled")),
    ("encryption_key_file", None),
    ("history", Some("on")),
    ("history_age", Some("7d")),
    ("history_size", Some("2GiB")),
    ("idempotency_age", Some("24h")),
    ("idempotency_keys", Some("500000")),
    ("cache_entries", Some("1000")),
    ("cache_size", Some("64MiB")),
    ("cache_ttl", Some("5m")),
    ("check_targets", Some("internal")),
    ("check_commands", None),
    ("recovery_commands", None),
    ("region", Some("")),
    ("chaos", Some("off")),
    ("insecure", Some("off")),
    ("max_clock_skew", Some("500ms")),
    ("replace_voters_after", Some("2m")),
    ("checkpoint_to", None),
    ("checkpoint_every", Some("5m")),
    ("keep_last", Some("12")),
    ("keep_hourly", Some("24")),
    ("keep_daily", Some("7")),
    ("alerts_file", None),
    ("log", Some("info")),
];

pub fn keys() -> impl Iterator<Item = &'static str> {
    DEFAULTS.into_iter().map(|(key, _)| key)
}
