//! Deletes a task or a VM as a real node does for its client: the voters [decide first](folkmoot_fleet::deletion).

use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_fleet::deciding::DecideError;
use folkmoot_fleet::deletion;

use super::flows::SimHost;
use super::probe::Probe;

/// A client gives up if the document keeps changing.
const ROUNDS_MAX: usize = 8;

/// Returns true if the document is deleted.
pub(super) async fn delete(host: &SimHost, address: &Address) -> Result<bool, DecideError> {
    Ok(prepare_deletion(host, address).await? && host.write(&[(address.clone(), Write::Delete)]).is_ok())
}

/// Gets the decision that a deletion needs. Returns true if the caller may now delete the document.
pub(super) async fn prepare_deletion(host: &SimHost, address: &Address) -> Result<bool, DecideError> {
    for _ in 0..ROUNDS_MAX {
        let Some(decision) = deletion::plan(host, address) else {
            let name = address.to_string();
            host.report(move |_, world| world.decided.on_deleted(&name));
            return Ok(true);
        };
        if deletion::propose(host, address, decision).await? {
            host.reached(Probe::DeletionDecided);
        }
    }
    Ok(false)
}
