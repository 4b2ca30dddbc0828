//! The cluster as its nodes see it.

pub use folkmoot_contract::ClusterView;

use super::{Client, Error};

/// True if all nodes have the same history and the same state.
pub fn all_equal(views: &[ClusterView]) -> bool {
    views.windows(2).all(|pair| pair[0].equals(&pair[1]))
}

/// Asks all nodes at once, so that the answers are from almost the same time.
pub async fn read_all(clients: &[Client]) -> Result<Vec<ClusterView>, Error> {
    futures_util::future::try_join_all(clients.iter().map(Client::cluster_view)).await
}

/// The state of a member, for people. The API says `down`, but a node cannot know if that member still runs.
pub fn state_word(state: &str) -> &str {
    if state == "down" { "unreachable" } else { state }
}

/// The last six characters of a long id. They are enough to tell the nodes of one cluster apart.
pub fn short(id: &str) -> &str {
    let start = id.char_indices().rev().nth(5).map_or(0, |(at, _)| at);
    &id[start..]
}

/// A digest's first eight characters.
pub fn short_digest(digest: &str) -> &str {
    digest.char_indices().nth(8).map_or(digest, |(at, _)| &digest[..at])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(clock: &str, state: &str) -> ClusterView {
        ClusterView { clock_digest: clock.to_owned(), state_digest: state.to_owned(), ..ClusterView::default() }
    }

    #[test]
    fn views_are_equal_only_if_both_digests_match() {
        assert!(all_equal(&[view("a", "b"), view("a", "b"), view("a", "b")]));
        assert!(!all_equal(&[view("a", "b"), view("a", "b"), view("a", "c")]));
        assert!(!all_equal(&[view("a", "b"), view("x", "b")]));
    }

    #[test]
    fn short_forms_never_cut_inside_a_character() {
        assert_eq!(short("12D3KooWabcdef"), "abcdef");
        assert_eq!(short("ü"), "ü");
        assert_eq!(short_digest("0123456789"), "01234567");
        assert_eq!(short_digest("üü"), "üü");
    }
}
