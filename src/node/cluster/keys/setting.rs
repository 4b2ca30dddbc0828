//! Parses the setting `join`, which tells a node how to find its cluster: by a member's address, or by a join string.

use serde::Serialize;

use super::{JoinString, JoinStringError};

/// A value of the setting `join`, which tells a node how to find the cluster that it should join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum JoinSetting {
    /// The address of a member.
    Address(String),
    /// A join string, which also has the cluster key.
    String(JoinString),
}

impl std::str::FromStr for JoinSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = crate::net::parse_peer_address(text);
        if address.is_ok() || text.starts_with('/') {
            return address.map(Self::Address).map_err(|error| error.to_string());
        }
        // Never quote the text, because it may be a damaged join string.
        text.parse().map(Self::String).map_err(|error| match error {
            JoinStringError::Prefix => {
                "give the join string that `folkmoot invite` prints (fm1…), or the address of a node: \
                 10.0.0.5:7118, [fd00::5]:7118, name:7118 or a multiaddr"
                    .to_owned()
            }
            error => error.to_string(),
        })
    }
}
