//! Accepts TLS connections.
//!
//! The front thread only moves the bytes of a handshake. Other threads compute it. So a flood of handshakes does not
//! delay health checks or the requests on open connections.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use folkmoot_node::Node;
use folkmoot_node::cluster::keys::ca_seed;
use folkmoot_node::runtime::metrics::{Metric, MetricKind};
use rustls::pki_types::UnixTime;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, ServerConnection};
use tokio::io::Interest;
use tokio::sync::Semaphore;

use super::authority::{Authority, Certificate, IssueError};
use super::files::CertificateFiles;
use super::issuer::Issuer;
use crate::http::stream::Transport;

/// The node computes one handshake at a time for every this many processors, and always at least one.
const PROCESSORS_PER_HANDSHAKE: usize = 4;

#[derive(Debug)]
pub struct Tls {
    source: Source,
    provider: Arc<rustls::crypto::CryptoProvider>,
    /// Limits the handshakes that are computed at once. The others wait in the order of their arrival.
    computing: Arc<Semaphore>,
}

#[derive(Debug)]
enum Source {
    Cluster(Node, Issuer),
    Files(Arc<CertificateFiles>),
}

impl Tls {
    /// Without `files`, the node issues its own certificates, and adds `names` to them.
    pub fn new(node: &Node, names: impl Iterator<Item = String>, files: Option<Arc<CertificateFiles>>) -> Self {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            source: files.map_or_else(|| Source::Cluster(node.clone(), Issuer::new(names)), Source::Files),
            provider: Arc::new(rustls::crypto::ring::default_provider()),
            computing: Arc::new(Semaphore::new((processors / PROCESSORS_PER_HANDSHAKE).max(1))),
        }
    }

    /// The CA that signs the certificates of this node. `None` if the operator provides the certificate.
    pub fn authority(&self) -> Option<Result<Arc<Authority>, IssueError>> {
        match &self.source {
            Source::Cluster(node, issuer) => Some(issuer.authority(&ca_seed(&node.keys()))),
            Source::Files(_) => None,
        }
    }

    /// The metric for the expiry of the certificate.
    pub fn expiry(&self) -> Option<Metric> {
        Some(Metric {
            name: "folkmoot_tls_certificate_expiry_timestamp_seconds",
            help: "The time at which the certificate of the API expires, in seconds since the Unix epoch",
            kind: MetricKind::Gauge,
            labels: Vec::new(),
            value: self.certificate(Ipv4Addr::LOCALHOST.into())?.expires_s as f64,
        })
    }

    /// Runs the handshake with a client that connected to `address`. The caller sets the deadline.
    pub(crate) async fn accept(
        self: &Arc<Self>,
        mut transport: &Transport,
        address: IpAddr,
    ) -> io::Result<Box<ServerConnection>> {
        let mut session = Box::new(self.session(address).map_err(io::Error::other)?);
        while session.is_handshaking() {
            transport.ready(Interest::READABLE).await?;
            match session.read_tls(&mut transport) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                read => read?,
            };
            let permit = self.computing.clone().acquire_owned().await;
            let computing = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                (session.process_new_packets(), session)
            });
            let outcome;
            (outcome, session) = computing.await?;
            // After an error, this sends the alert that tells the client the reason.
            send(transport, &mut session).await?;
            outcome.map_err(io::Error::other)?;
        }
        Ok(session)
    }

    fn session(self: &Arc<Self>, address: IpAddr) -> Result<ServerConnection, rustls::Error> {
        let builder =
            ServerConfig::builder_with_provider(self.provider.clone()).with_safe_default_protocol_versions()?;
        let resolver = Arc::new(Resolver { tls: self.clone(), address });
        let mut config = builder.with_no_client_auth().with_cert_resolver(resolver);
        // A resumed session skips the certificate, so the client would not notice a new CA.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        ServerConnection::new(Arc::new(config))
    }

    fn certificate(&self, address: IpAddr) -> Option<Certificate> {
        let now_s = UnixTime::now().as_secs();
        match &self.source {
            Source::Files(files) => Some(files.certificate(now_s)),
            Source::Cluster(node, issuer) => issuer
                .set_observed(&ca_seed(&node.keys()), node.cluster().observed_hosts())
                .and_then(|()| issuer.certificate(&ca_seed(&node.keys()), address, now_s))
                .inspect_err(|error| tracing::error!(%error, "the API has no certificate"))
                .ok(),
        }
    }
}

async fn send(transport: &Transport, session: &mut ServerConnection) -> io::Result<()> {
    loop {
        match transport.try_send(session) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => transport.ready(Interest::WRITABLE).await?,
            sent => return sent,
        };
    }
}

/// Chooses the certificate of one connection.
#[derive(Debug)]
struct Resolver {
    tls: Arc<Tls>,
    address: IpAddr,
}

impl ResolvesServerCert for Resolver {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.tls.certificate(self.address)?.key)
    }
}
