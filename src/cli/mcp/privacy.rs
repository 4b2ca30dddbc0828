//! Keeps each user's memory private from the other users of the host.
//!
//! Other commands fail if the default port belongs to another user. This one starts a node on other ports instead.

use folkmoot_client::Client;
use folkmoot_node::LISTEN_FOR_OTHER_HOSTS;
use folkmoot_system::sockets::users_of_port;
use folkmoot_terminal::api::{ApiArg, unnamed_client};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local;
use rustix::process::geteuid;

use crate::config::Config;

const API_PORT_DEFAULT: u16 = 7117;
const PEER_PORT_DEFAULT: u16 = 7118;

/// Returns a client for a trusted node: this user's node, the service, or a node that root runs. If the system
/// does not tell who listens on the default port, only the socket is trusted.
pub(super) fn local_client(api: &ApiArg) -> Result<Client, Error> {
    let is_trusted = |user: &Option<u32>| [Some(0), Some(geteuid().as_raw())].contains(user);
    let users = users_of_port(API_PORT_DEFAULT);
    // A stranger could take a free port at any moment, so the socket comes first then.
    if local::means_service() || !users.is_empty() && users.iter().all(is_trusted) {
        return api.client();
    }
    let Some(socket) = local::node()?.socket else {
        if users.is_empty() {
            return api.client();
        }
        return Err(Error::Usage(format!(
            "the port {API_PORT_DEFAULT} may belong to another user, and the socket of your node is off. Remove the \
             setting `socket`, or name a node with --api"
        )));
    };
    unnamed_client(&format!("unix:{}", socket.display()), None)
}

/// The flags for a node that `folkmoot mcp` starts. They replace only defaults, and never a setting of the user.
pub(super) fn node_flags(Config { settings, given }: &Config) -> Vec<&'static str> {
    let is_default = |key: &'static str| given[key].origin == "default";
    let is_taken = |port: u16| !users_of_port(port).is_empty();
    let mut flags = Vec::new();
    if is_default("api") && is_taken(API_PORT_DEFAULT) {
        flags.push("--api=127.0.0.1:0");
    }
    // A node with peers on other hosts has another default, and must keep its port.
    if is_default("listen") && settings.listen != [LISTEN_FOR_OTHER_HOSTS] && is_taken(PEER_PORT_DEFAULT) {
        flags.push("--listen=127.0.0.1:0");
    }
    flags
}
