//! All facts about a host and its node, and the order in which the doctor reads them.

use folkmoot_client::Client;
use folkmoot_server::CertificateFiles;
use folkmoot_terminal::api::{ApiArg, unnamed_client};
use folkmoot_terminal::local::{setting_variable, socket_path};
use futures::future::join;

use super::bounded::{Probe, bounded, late};
use super::files::{Files, sync_time_ms};
use super::host::Host;
use super::live::{Live, Silence};
use super::ports::{Port, PortState, Seed};
use super::process::{Presence, Process};
use super::service;
use crate::config::Config;
use crate::encryption::node_key;
use crate::secrets::read_swarm_key;
use crate::settings::{NodeSettings, SettingArgs, socket};

#[derive(Debug)]
pub struct Facts {
    pub host: Host,
    /// An error if the settings cannot be read.
    pub node: Probe<NodeFacts>,
}

/// The facts that depend on the settings.
#[derive(Debug)]
pub struct NodeFacts {
    pub config: Config,
    /// True if `run` would refuse the value of `FOLKMOOT_API`. `config` then ignores this variable.
    pub has_bad_api_variable: bool,
    /// True if an encryption key was given. An error if the join string, a key or a certificate cannot be used.
    pub has_key: Probe<bool>,
    pub presence: Presence,
    /// The reason why the node does not run, if it is the service of this host and has failed.
    pub failure: Option<String>,
    pub has_read_only_checkpoints: bool,
    /// The process of the node, or this process if no node runs.
    pub process: Probe<Process>,
    pub files: Probe<Files>,
    pub sync_ms: Probe<f64>,
    pub ports: Vec<Port>,
    /// The addresses of the setting `join`. They are tried only while no node runs.
    pub seeds: Vec<Seed>,
    /// The client that got the answers in `live`.
    pub client: Option<Client>,
    pub live: Result<Live, Silence>,
    /// True if the user has named the API of a node whose data directory is different or unknown. `client` and `live`
    /// then belong to that node, and all other facts do not.
    pub is_other_node: bool,
}

impl Facts {
    pub async fn gather(arguments: SettingArgs) -> Self {
        let (host, node) = tokio::join!(Host::read(), NodeFacts::gather(arguments));
        Self { host, node }
    }
}

impl NodeFacts {
    async fn gather(arguments: SettingArgs) -> Probe<Self> {
        let only_api = arguments.only_api();
        let url = arguments.api_url();
        // A socket or a DNS name is a valid address for a client, but not for the setting `api`.
        let is_no_setting = url.as_deref().is_some_and(|url| socket(url).is_err());
        let is_url = url.is_some();
        let arguments = if is_no_setting { arguments.without_api() } else { arguments };
        // This step can hang too, because the settings depend on files in the data directory.
        let (config, join_error, presence, api, named) = bounded(move || {
            let (config, join_error) = load(&arguments.or_of_service())?;
            let (presence, api) = locate(&config.settings);
            let named = only_api.map(|_| named_client(url, &config.settings));
            Ok((config, join_error, presence, api, named))
        })
        .await
        .map_err(|error| match error == late() {
            true => format!("the file system of the settings or of the data directory hangs: {error}"),
            false => error,
        })?;
        let settings = &config.settings;
        let client = api.and_then(|api| {
            let is_named = !api.starts_with("unix:") && config.given["api"].origin != "default";
            if is_named { Client::new(&api).ok() } else { unnamed_client(&api, None).ok() }
        });
        let named_live = async { Live::read(named.clone().transpose().map_err(Silence::NoAnswer)?.as_ref()).await };
        let of_process = presence.clone();
        let (has_key, process, files, sync_ms, seeds, lives, failure, has_read_only_checkpoints) = tokio::join!(
            with(settings, check_keys),
            bounded(move || of_process.inspect()),
            with(settings, Files::read),
            with(settings, |settings| sync_time_ms(&settings.data_dir)),
            Seed::try_all(settings, &presence),
            join(Live::read(client.as_ref()), named_live),
            service::failure(&config, &presence),
            service::has_read_only_checkpoints(&config, &presence),
        );
        let ports = Port::read_all(settings, &presence, process.as_ref().ok());
        let has_key = join_error.map_or(has_key, Err);
        let (live, named_live) = lives;
        let is_foreign =
            |port: &Port| port.setting == "api" && matches!(port.state, PortState::Taken | PortState::Unusable(_));
        let is_other_node = match (&named_live, &live) {
            _ if is_no_setting => true,
            (Ok(named), Ok(own)) if named.view.node != own.view.node => true,
            (Ok(_) | Err(Silence::Denied), _) => ports.iter().any(is_foreign),
            _ => is_url && ports.iter().any(is_foreign),
        };
        let (client, live) = if is_other_node { (named.and_then(Result::ok), named_live) } else { (client, live) };
        let client = client.filter(|_| live.is_ok());
        // A flag overrides the variable.
        let has_bad_api_variable = ignored_variable().is_some() && config.given["api"].origin != "--api";
        Ok(Self {
            config,
            has_bad_api_variable,
            has_key,
            presence,
            failure,
            has_read_only_checkpoints,
            process,
            files,
            sync_ms,
            ports,
            seeds,
            client,
            live,
            is_other_node,
        })
    }
}

/// A URL gets the token and the CA, as in other commands. An address without a scheme is the setting of `run`.
fn named_client(url: Option<String>, settings: &NodeSettings) -> Probe<Client> {
    match url {
        Some(_) => {
            // Do not pass `FOLKMOOT_API` as a flag. `ApiArg` refuses a relative path only in the variable.
            let url = url.filter(|url| setting_variable("FOLKMOOT_API").as_ref() != Some(url));
            ApiArg { url, ..ApiArg::default() }.client().map_err(|error| error.to_string())
        }
        None => Client::new(&tcp_address(settings)).map_err(|error| error.to_string()),
    }
}

/// If only the join string is bad, returns its error with the other settings.
fn load(arguments: &SettingArgs) -> Probe<(Config, Option<String>)> {
    let ignored = ignored_variable();
    let error = match arguments.load_ignoring(ignored, true) {
        Ok(config) => return Ok((config, None)),
        Err(error) => error.to_string(),
    };
    arguments.load_ignoring(ignored, false).map(|config| (config, Some(error.clone()))).map_err(|_| error)
}

/// Returns "FOLKMOOT_API" if the doctor must ignore this variable. Other commands accept a socket or a DNS name there,
/// but `run` does not.
fn ignored_variable() -> Option<&'static str> {
    let name = "FOLKMOOT_API";
    setting_variable(name).is_some_and(|api| socket(&api).is_err()).then_some(name)
}

async fn with<T: Send + 'static>(settings: &NodeSettings, step: fn(&NodeSettings) -> Probe<T>) -> Probe<T> {
    let settings = settings.clone();
    bounded(move || step(&settings)).await
}

/// Finds out if the node runs, and where to ask it. A node with another data directory may listen on the same port. So
/// this returns no address if this node is known to be stopped.
fn locate(settings: &NodeSettings) -> (Presence, Option<String>) {
    let socket = socket_path(settings.socket.as_deref(), &settings.data_dir);
    let listens = socket.as_deref().map(|path| folkmoot_contract::unix::probe(path).is_ok());
    let presence = Presence::read(&settings.data_dir, listens);
    let api = match (&presence, socket.filter(|_| listens == Some(true))) {
        (Presence::New | Presence::Stopped, _) => None,
        (_, Some(path)) => Some(format!("unix:{}", path.display())),
        (_, None) => Some(tcp_address(settings)),
    };
    (presence, api)
}

fn tcp_address(NodeSettings { api, .. }: &NodeSettings) -> String {
    if api.ip().is_unspecified() { api.port().to_string() } else { format!("http://{api}") }
}

/// Reads the keys and the certificate as `run` does. Returns true if there is an encryption key.
fn check_keys(settings: &NodeSettings) -> Probe<bool> {
    settings.psk.as_deref().map(read_swarm_key).transpose().map_err(|error| error.to_string())?;
    match (&settings.tls_cert, &settings.tls_key) {
        (Some(chain), Some(key)) => drop(CertificateFiles::load(chain, key).map_err(|error| error.to_string())?),
        (None, None) => {}
        _ => return Err("only one of tls_cert and tls_key is set".to_owned()),
    }
    node_key(settings).map(|key| key.is_some()).map_err(|error| error.to_string())
}
