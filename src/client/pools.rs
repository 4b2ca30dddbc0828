//! The open connections of a client. A task of its runtime drives each of them, so runtimes cannot share any.

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use reqwest::{Method, RequestBuilder};
use rustls::ClientConfig;
use tower::BoxError;
use tower::util::MapResultLayer;

use super::connection::CONNECT_TIMEOUT;
use super::owners;
use super::retry::locked;
use super::runtimes::PerRuntime;

/// A node closes a connection after 60 idle seconds. A write that crossed that would have an unknown outcome.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);

/// A pool of connections for each runtime.
#[derive(Debug)]
pub(super) struct Pools {
    settings: PoolSettings,
    /// It is built at once, so that bad settings fail early. The first runtime gets it.
    first: reqwest::Client,
    /// `None` until the first request.
    of_runtimes: Mutex<Option<PerRuntime<reqwest::Client>>>,
}

#[derive(Debug)]
pub(super) struct PoolSettings {
    pub socket: Option<PathBuf>,
    /// `None` for the CAs of the system.
    pub tls: Option<ClientConfig>,
    /// If set, each connection must lead to one of these users of this host.
    pub owners: Option<Vec<u32>>,
}

impl Pools {
    pub(super) fn new(settings: PoolSettings) -> reqwest::Result<Self> {
        Ok(Self { first: settings.build()?, settings, of_runtimes: Mutex::new(None) })
    }

    /// Starts a request that any pool can execute.
    pub(super) fn request(&self, method: Method, url: String) -> RequestBuilder {
        self.first.request(method, url)
    }

    /// The pool of the current runtime.
    pub(super) fn current(&self) -> reqwest::Result<reqwest::Client> {
        let mut pools = locked(&self.of_runtimes);
        let is_first = pools.is_none();
        let new_pool = || if is_first { Ok(self.first.clone()) } else { self.settings.build() };
        pools.get_or_insert(PerRuntime::new()).get_or_try_insert(new_pool)
    }
}

impl PoolSettings {
    fn build(&self) -> reqwest::Result<reqwest::Client> {
        let mut builder = reqwest::Client::builder()
            .no_proxy()
            .connect_timeout(CONNECT_TIMEOUT)
            .pool_idle_timeout(IDLE_TIME_MAX)
            .redirect(reqwest::redirect::Policy::none());
        if let Some(path) = &self.socket {
            builder = builder.unix_socket(path.clone());
        }
        if let Some(tls) = &self.tls {
            builder = builder.tls_backend_preconfigured(tls.clone());
        } else {
            let overlooked = folkmoot_system::pem::overlooked_cas();
            builder = builder.tls_certs_merge(reqwest::Certificate::from_pem_bundle(&overlooked)?);
        }
        if let Some(owners) = self.owners.clone() {
            let socket = self.socket.clone();
            let check = move |opened: Result<_, BoxError>| owners::check(opened?, socket.as_deref(), &owners);
            builder = builder.connector_layer(MapResultLayer::new(check));
        }
        builder.build()
    }
}
