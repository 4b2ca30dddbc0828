//! The CAs with which the node verifies other servers.

use folkmoot_system::pem;
use reqwest::{Certificate, Client, ClientBuilder};

/// Builds a client that trusts the CAs of the system, or those in `$SSL_CERT_FILE`.
pub(crate) fn with_system_cas(builder: ClientBuilder) -> reqwest::Result<Client> {
    builder.tls_certs_merge(Certificate::from_pem_bundle(&pem::overlooked_cas())?).build()
}
