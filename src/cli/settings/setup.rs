//! Passes the values of the settings to the node and to its API server.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::history::archive::Retention;
use folkmoot_fleet::cache::CacheLimits;
use folkmoot_node::net::is_exposed;
use folkmoot_node::recovery::checkpoints::Schedule;
use folkmoot_node::{AlertSettings, Builder, CheckSettings, KeyRetention, LoopbackTrust, Node, RunError};
use folkmoot_server::{CertificateFiles, Options};

use crate::secrets::read_swarm_key;

/// The way in which a value reaches the node.
#[expect(clippy::enum_variant_names, reason = "the table names the variants without their type")]
pub enum Pass<T> {
    /// The value has its own method of the builder.
    ToBuilder(fn(Builder, T) -> Builder),
    /// The value is a part of a larger one, works together with other settings, or is for the API server.
    ToSetup(fn(&mut Setup, T)),
    /// The process around the node uses the value. A comment in the table says where.
    ToDaemon,
}

/// Collects the values for a node. The lint `dead_code` reports a field that is not passed on.
#[derive(Default)]
pub struct Setup {
    builder: Option<Builder>,
    pub(super) listen: Vec<String>,
    pub(super) mdns: Option<bool>,
    pub(super) swarm_key_file: Option<PathBuf>,
    pub(super) allow: BTreeSet<NodeId>,
    pub(super) trust_loopback: LoopbackTrust,
    pub(super) is_ephemeral: bool,
    pub(super) keeps_history: Option<bool>,
    pub(super) history: Retention,
    pub(super) idempotency: KeyRetention,
    pub(super) cache: CacheLimits,
    pub(super) checkpoints: Schedule,
    pub(super) checks: CheckSettings,
    pub(super) alerts_file: Option<PathBuf>,
    pub(super) server: Options,
    pub(super) tls_cert: Option<PathBuf>,
    pub(super) tls_key: Option<PathBuf>,
}

impl Setup {
    pub(super) fn with<T: Clone>(mut self, value: &T, pass: Pass<T>) -> Self {
        match pass {
            Pass::ToBuilder(set) => self.builder = Some(set(self.take_builder(), value.clone())),
            Pass::ToSetup(set) => set(&mut self, value.clone()),
            Pass::ToDaemon => {}
        }
        self
    }

    /// Reads the files that the settings name, and returns a node that is ready to start.
    pub fn into_builder(mut self) -> Result<Builder, RunError> {
        let swarm_key = self.swarm_key_file.as_deref().map(read_swarm_key).transpose()?;
        let builder = swarm_key.as_deref().into_iter().fold(self.take_builder(), Builder::pre_shared_key);
        let builder = self.allowed().into_iter().fold(builder, Builder::allow);
        let builder = self.listen.iter().fold(builder, Builder::listen);
        // Old history is deleted only up to a base. So a short history needs frequent bases.
        let base_ms = (self.history.age_ms / 4).clamp(1_000, self.history.base_ms);
        Ok(builder
            .mdns(self.mdns.unwrap_or_else(|| self.listen.iter().any(|address| is_exposed(address))))
            .insecure(self.server.insecure)
            .trust_loopback(self.trust_loopback)
            .ephemeral(self.is_ephemeral)
            .history(self.keeps_history.unwrap_or(!self.is_ephemeral).then_some(Retention { base_ms, ..self.history }))
            .alerts(self.alerts()?)
            .idempotency(self.idempotency)
            .cache(self.cache)
            .checkpoints(self.checkpoints)
            .checks(self.checks))
    }

    pub fn api_options(&self) -> Result<Options, RunError> {
        let mut options = self.server.clone();
        options.loopback_needs_token = self.trust_loopback == LoopbackTrust::Off;
        options.trusts_all_users = self.trust_loopback == LoopbackTrust::On;
        options.certificate = match (&self.tls_cert, &self.tls_key) {
            (Some(chain), Some(key)) => Some(Arc::new(CertificateFiles::load(chain, key).map_err(wrong)?)),
            (None, None) => None,
            _ => return Err(wrong("--tls-cert and --tls-key belong together: give both, or none")),
        };
        Ok(options)
    }

    /// Returns the nodes that may connect. `None` means that every node with the key may connect.
    pub fn allowed(&self) -> Option<BTreeSet<NodeId>> {
        (!self.allow.is_empty()).then(|| self.allow.clone())
    }

    pub fn checks(&self) -> CheckSettings {
        self.checks.clone()
    }

    pub fn alerts(&self) -> Result<AlertSettings, RunError> {
        Ok(self.alerts_file.as_deref().map(AlertSettings::read).transpose().map_err(wrong)?.unwrap_or_default())
    }

    fn take_builder(&mut self) -> Builder {
        self.builder.take().unwrap_or_else(Node::builder)
    }
}

fn wrong(error: impl ToString) -> RunError {
    RunError::Settings(error.to_string())
}
