//! Reads the TOML file that the setting `alerts_file` names. It has the user's rules for alerts, and the webhook.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use folkmoot_core::clock::Millis;
use folkmoot_core::document::toml::from_toml;
use folkmoot_fleet::alerts::{AlertSeverity, RuleSpec, Rules};
use folkmoot_system::files::{HANDWRITTEN_BYTES_MAX, read_text};
use reqwest::Url;
use reqwest::header::HeaderValue;
use serde::Deserialize;

use crate::store::permissions;

/// The rules that raise alerts, and the webhook that is told about them. The default has the built-in alerts, and no
/// webhook.
#[derive(Debug, Clone, Default)]
pub struct AlertSettings {
    /// The conditions that raise alerts.
    pub rules: Rules,
    /// The receiver of notifications.
    pub webhook: Option<Webhook>,
}

/// The HTTP endpoint to which the node posts notifications about alerts. Its URL is a secret, because many services put
/// a token into the path.
#[derive(Clone)]
pub struct Webhook {
    pub(super) url: Url,
    pub(super) authorization: Option<HeaderValue>,
    /// Alerts of a lower severity are not sent.
    pub(super) severity: AlertSeverity,
}

impl Webhook {
    /// The services that put a token into the path all use HTTPS.
    fn has_secret(&self) -> bool {
        self.authorization.is_some() || self.url.password().is_some() || self.url.scheme() == "https"
    }
}

impl fmt::Debug for Webhook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Webhook").field("severity", &self.severity).finish_non_exhaustive()
    }
}

/// The reason why the file with the settings of the alerts could not be loaded. The message never quotes the webhook's
/// URL or its authorization, because they are secrets.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AlertSettingsError {
    /// The file cannot be read, or is open to other users.
    #[error("cannot read the alerts file {}: {error}", path.display())]
    Unreadable {
        /// The file or directory.
        path: PathBuf,
        /// What went wrong.
        error: std::io::Error,
    },
    /// The content of the file is not valid.
    #[error("{}: {cause}", path.display())]
    Invalid {
        /// The file or directory.
        path: PathBuf,
        /// What went wrong.
        cause: String,
    },
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct AlertsFile {
    webhook: Option<String>,
    webhook_authorization: Option<String>,
    webhook_severity: Option<AlertSeverity>,
    sample_every: Option<String>,
    rules: BTreeMap<String, RuleSpec>,
}

impl AlertSettings {
    /// Reads a TOML file. `docs/cluster/alerts.md` describes it.
    pub fn read(path: &Path) -> Result<Self, AlertSettingsError> {
        let unreadable = |error| AlertSettingsError::Unreadable { path: path.to_owned(), error };
        let file = permissions::open(path).map_err(unreadable)?;
        let text = read_text(&file, HANDWRITTEN_BYTES_MAX).map_err(unreadable)?;
        let settings: Self =
            text.parse().map_err(|cause| AlertSettingsError::Invalid { path: path.to_owned(), cause })?;
        if settings.webhook.as_ref().is_some_and(Webhook::has_secret) {
            permissions::check_secret(&file, path).map_err(unreadable)?;
        }
        Ok(settings)
    }
}

impl std::str::FromStr for AlertSettings {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let file: AlertsFile =
            from_toml(text).map_err(|error| format!("line {}: {}", error.line, without_value(&error.cause)))?;
        let every = file.sample_every.as_deref().map(str::parse::<Millis>).transpose();
        let every = every.map_err(|cause| format!("`sample_every`: {cause}"))?;
        let rules = Rules::new(&file.rules, every).map_err(|error| error.to_string())?;
        Ok(Self { rules, webhook: file.into_webhook()? })
    }
}

/// Rewrites an error of the parser so that it does not quote the unexpected value, which can be a secret in the wrong
/// place.
fn without_value(message: &str) -> String {
    let has_value = ["invalid type", "invalid value", "unknown variant"].iter().any(|start| message.starts_with(start));
    match message.rsplit_once(", expected ").filter(|_| has_value) {
        Some((_, "struct RuleSpec")) => "a rule must be a table. Put all other keys before the rules".to_owned(),
        Some((_, "f64")) => "the value must be a number, without quotes".to_owned(),
        Some((_, "a string")) => "the value must be a text in quotes. A duration has a unit, like \"5m\"".to_owned(),
        Some((_, "a map")) => "the value must be a table, like [rules.NAME] or labels = { a = \"b\" }".to_owned(),
        Some((_, expected)) => format!("the value must be {expected}"),
        None => message.to_owned(),
    }
}

impl AlertsFile {
    fn into_webhook(self) -> Result<Option<Webhook>, String> {
        let Some(url) = self.webhook else {
            let is_half_set = self.webhook_authorization.is_some() || self.webhook_severity.is_some();
            return if is_half_set { Err("the keys `webhook_…` need a URL in `webhook`".into()) } else { Ok(None) };
        };
        let url = Url::parse(&url).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or("`webhook` must be a URL that starts with https:// or http://")?;
        if self.webhook_authorization.is_some() && (!url.username().is_empty() || url.password().is_some()) {
            return Err("`webhook` has a user or a password: remove it, or remove `webhook_authorization`".into());
        }
        let authorization = self.webhook_authorization.as_deref().map(HeaderValue::from_str).transpose();
        let mut authorization = authorization.map_err(|_| "`webhook_authorization` must be one line of text")?;
        authorization.iter_mut().for_each(|value| value.set_sensitive(true));
        Ok(Some(Webhook { url, authorization, severity: self.webhook_severity.unwrap_or(AlertSeverity::Warning) }))
    }
}
