//! The macro `lend!`, which builds the *context* for a call to one part of the replica: borrows of the replica's fields
//! that this part may read or change.
//!
//! A method would borrow the whole replica, so the part itself could not be borrowed at the same time as its context. A
//! macro can borrow single fields.

/// `lend!(kind, owner)` is a view, and `lend!(kind, owner, now)` is the context of a part.
macro_rules! lend {
    (documents, $r:ident) => {
        $crate::engine::conflicts::DocumentReader {
            config: &$r.config,
            state: &$r.state,
            schemas: &$r.schemas,
            conflicts: &$r.conflicts,
        }
    };
    (membership, $r:ident) => {
        $crate::engine::members::MembershipView {
            membership: &$r.membership,
            config: &$r.config,
            own: &$r.own,
            state: &$r.state,
            electorate: $r.consensus.electorate(),
            durable: $r.disk.durable(),
            peers: &$r.peers,
        }
    };
    (indexes, $r:ident) => {
        $crate::engine::indexes::IndexingContext {
            config: &$r.config,
            schemas: &$r.schemas,
            conflicts: &$r.conflicts,
            state: &mut $r.state,
        }
    };
    (base, $r:ident) => {
        $crate::engine::wire::base::BaseHandshakeContext {
            config: &$r.config,
            state: &$r.state,
            active_rows: $r.membership.members().active_clock_rows(),
            durable: $r.disk.durable(),
            freed: $r.consensus.freed_clock(),
        }
    };
    (data, $r:ident, $now:expr) => {
        $crate::engine::context::DataContext {
            now: $now,
            config: &$r.config,
            own: &$r.own,
            membership: &$r.membership,
            schemas: &$r.schemas,
            state: &mut $r.state,
            hybrid: &mut $r.hybrid,
            arrivals: &mut $r.arrival_times,
            fences: &mut $r.fences,
            open_batch: &mut $r.group,
            peers: $crate::engine::context::ReadOnly::new(&mut $r.peers),
            out: &mut $r.out,
        }
    };
    (links, $r:ident, $now:expr) => {
        $crate::engine::context::LinkContext {
            now: $now,
            config: &$r.config,
            own: &$r.own,
            membership: &$r.membership,
            state: $crate::engine::context::ReadOnly::new(&mut $r.state),
            hybrid: &mut $r.hybrid,
            fences: &mut $r.fences,
            open_batch: $crate::engine::context::ReadOnly::new(&mut $r.group),
            peers: &mut $r.peers,
            out: &mut $r.out,
        }
    };
    (members, $r:ident, $now:expr) => {
        $crate::engine::members::membership::MembershipContext {
            now: $now,
            config: &$r.config,
            own: &$r.own,
            state: &$r.state,
            electorate: $r.consensus.electorate(),
            durable: $r.disk.durable(),
            peers: &mut $r.peers,
            out: &mut $r.out,
        }
    };
    (consensus, $r:ident, $now:expr) => {
        $crate::engine::consensus::ConsensusContext {
            now: $now,
            config: &$r.config,
            peers: &$r.peers,
            members: $r.membership.members(),
            state: &$r.state,
            durable: $r.disk.durable(),
            fences: &$r.fences,
            overview: $r.membership.overview(),
            attributes: $r.membership.own_attributes(),
            stopping_since_ms: $r.membership.stopping_since_ms,
            cannot_write: $r.membership.cannot_write,
        }
    };
    (conflicts, $r:ident, $now:expr) => {
        $crate::engine::conflicts::DetectionContext {
            now: $now,
            config: &$r.config,
            schemas: &mut $r.schemas,
            state: &mut $r.state,
            out: &mut $r.out,
        }
    };
    (audit, $r:ident, $now:expr) => {
        $crate::engine::audit::AuditContext {
            now: $now,
            documents: lend!(documents, $r),
            membership: &$r.membership,
            out: &mut $r.out,
        }
    };
    (cuts, $r:ident, $now:expr) => {
        $crate::engine::partition::PartitionContext {
            now: $now,
            documents: lend!(documents, $r),
            membership: lend!(membership, $r),
            acceptor: $r.consensus.acceptor(),
        }
    };
    (disk, $r:ident, $now:expr) => {
        $crate::engine::disk::persistence::PersistenceContext {
            now: $now,
            config: &$r.config,
            own: &$r.own,
            cluster: $r.membership.chosen_cluster(),
            state: &mut $r.state,
            out: &mut $r.out,
        }
    };
}

pub(in crate::engine) use lend;
