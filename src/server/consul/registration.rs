//! Reads the body of `agent/service/register`. A field that Folkmoot would not act on is refused.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_fleet::name::shortened;
use folkmoot_fleet::services::{Check, InstanceCheck, InstanceSpec, TIMEOUT_MS_MAX};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::query::duration;
use super::refusal::Refusal;

/// Consul's default timeout of a check, and its shortest time before it removes a failing instance.
const TIMEOUT_MS_DEFAULT: u64 = 10_000;
const REMOVE_AFTER_MS_MIN: u64 = 60_000;
const OF_SCRIPTS: [&str; 5] = ["args", "scriptargs", "script", "shell", "dockercontainerid"];
const NO_SCRIPTS: &str = "script checks are refused, because every writer could run commands on this host. Define the \
                          command in the setting check_commands, and use `folkmoot service add --command`";

/// Returns the service, the id and the definition.
pub(crate) fn parse(body: Map<String, Value>) -> Result<(String, String, InstanceSpec), Refusal> {
    let mut fields = Fields::new(body);
    let service: String = fields.take("name")?.ok_or_else(|| Refusal::bad("Missing service name: set `Name`"))?;
    let id = fields.take("id")?.unwrap_or_else(|| service.clone());
    let mut spec = InstanceSpec {
        address: fields.take("address")?,
        tags: fields.take("tags")?.unwrap_or_default(),
        meta: fields.take("meta")?.unwrap_or_default(),
        // Consul has no breaker. With this threshold, one pass closes it.
        failures: 1,
        ..InstanceSpec::new(fields.take("port")?.unwrap_or_default())
    };
    let mut checks: Vec<Option<Map<String, Value>>> = fields.take("checks")?.unwrap_or_default();
    checks.insert(0, fields.take("check")?);
    let checks: Vec<_> = checks.into_iter().flatten().map(Fields::new).filter(|it| !it.0.is_empty()).collect();
    if checks.iter().any(|check| OF_SCRIPTS.iter().any(|name| check.0.contains_key(*name))) {
        return Err(Refusal::bad(NO_SCRIPTS));
    }
    spec.checks = checks.into_iter().map(check).collect::<Result<_, _>>()?;
    fields.ignore("weights", |it| it.as_object().is_some_and(|weights| weights.values().all(|weight| weight == 1)));
    fields.ignore("enabletagoverride", Value::is_boolean);
    fields.finish().map(|()| (service, id, spec))
}

fn check(mut fields: Fields) -> Result<InstanceCheck, Refusal> {
    let http = fields.take("http")?.map(Check::Http);
    let tcp = fields.take("tcp")?.map(Check::Tcp);
    let interval_ms = fields.take_ms("interval")?;
    let timeout_ms = fields.take_ms("timeout")?;
    let ttl_ms = fields.take_ms("ttl")?;
    let id = fields.take("checkid")?;
    let remove_after_ms = fields.take_ms("deregistercriticalserviceafter")?.map(|ms| ms.max(REMOVE_AFTER_MS_MIN));
    let tls_skip_verify = fields.take("tlsskipverify")?.unwrap_or_default();
    let starts_healthy = match fields.take::<String>("status")?.as_deref() {
        Some("passing") => true,
        None | Some("critical") => false,
        Some(_) => return Err(Refusal::bad("the `Status` of a check must be passing or critical")),
    };
    ["name", "notes", "disableredirects"].into_iter().for_each(|name| fields.ignore(name, |_| true));
    ["successbeforepassing", "failuresbeforecritical"].into_iter().for_each(|name| fields.ignore(name, |it| it == 1));
    fields.ignore("method", |method| method == "GET");
    fields.finish()?;
    let plain = match (http, tcp, interval_ms, ttl_ms) {
        (None, None, None, Some(ttl_ms)) => InstanceCheck::with_ttl(ttl_ms),
        (Some(check), None, Some(interval_ms), None) | (None, Some(check), Some(interval_ms), None) => {
            let timeout_ms = timeout_ms.unwrap_or(TIMEOUT_MS_DEFAULT).min(interval_ms).min(TIMEOUT_MS_MAX);
            InstanceCheck { interval_ms, timeout_ms: Some(timeout_ms), ..InstanceCheck::probing(check) }
        }
        _ => return Err(Refusal::bad("Invalid check: set `TTL`, or set `Interval` and one of `HTTP` and `TCP`")),
    };
    Ok(InstanceCheck { id, tls_skip_verify, starts_healthy, remove_after_ms, ..plain })
}

/// The fields that are not read yet, each with its name as it was sent. Names ignore case and `_`.
struct Fields(BTreeMap<String, (String, Value)>);

impl Fields {
    fn new(object: Map<String, Value>) -> Self {
        let set = object.into_iter().filter(|(_, value)| !is_unset(value));
        Self(set.map(|(name, value)| (name.replace('_', "").to_ascii_lowercase(), (name, value))).collect())
    }

    fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, Refusal> {
        let Some((name, value)) = self.0.remove(name) else { return Ok(None) };
        serde_json::from_value(value).map_err(|error| {
            let cause: String = error.to_string().chars().take(200).collect();
            Refusal::bad(format!("`{}` is not valid: {cause}", shortened(&name)))
        })
    }

    /// A duration is a text, or a number of nanoseconds. Zero means none.
    fn take_ms(&mut self, name: &str) -> Result<Option<u64>, Refusal> {
        let Some((name, value)) = self.0.remove(name) else { return Ok(None) };
        let time = value.as_str().and_then(duration).or(value.as_u64().map(Duration::from_nanos));
        let time = time.ok_or_else(|| Refusal::bad(format!("`{}` must be a time such as 10s", shortened(&name))))?;
        Ok((!time.is_zero()).then(|| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
    }

    fn ignore(&mut self, name: &str, has_no_effect: impl Fn(&Value) -> bool) {
        self.0.retain(|key, (_, value)| key != name || !has_no_effect(value));
    }

    fn finish(self) -> Result<(), Refusal> {
        // Clients send whole structs in which nothing is set.
        let is_empty = |value: &Value| value.as_object().is_some_and(|object| object.values().all(is_unset));
        let Some((name, _)) = self.0.values().find(|(_, value)| !is_empty(value)) else { return Ok(()) };
        Err(Refusal::bad(format!("Folkmoot does not support `{}` in a registration: remove it", shortened(name))))
    }
}

/// True for the zero values of Go.
fn is_unset(value: &Value) -> bool {
    value.is_null() || value == false || value == 0 || value == "" || value.as_array().is_some_and(Vec::is_empty)
}
