//! A VM has one owner. Two hosts never run it at the same time. A quorum chooses the host, and this host holds the VM's
//! lock. Once another host has started the VM, writes of the earlier owner are refused.

use std::collections::BTreeMap;

use folkmoot_core::crdt::Value;
use folkmoot_core::engine::paxos::{DocumentRegister, Lock};
use folkmoot_fleet::vms::Vm;

use super::fence::Resources;
use super::{Verdict, Violation, wrong};

#[derive(Debug, Default)]
pub struct VmHistory {
    disks: Resources,
    /// The last host that started each VM, and its token.
    begun: BTreeMap<String, (usize, u64)>,
}

impl VmHistory {
    /// Checks and records a quorum's decision about a VM.
    pub fn decided(&mut self, vm: &str, guard: &DocumentRegister) -> Verdict {
        self.lock_answered(vm, &guard.lock)?;
        check_host(vm, guard)
    }

    pub fn lock_answered(&mut self, vm: &str, lock: &Lock) -> Verdict {
        self.disks.held("vms", vm, lock)
    }

    /// Checks each host that is listed as running the VM. The listed token must have been granted to this host.
    pub fn check_read(&self, name: &str, vm: &Vm) -> Verdict {
        for (worker, token) in &vm.running_under {
            if self.disks.holder(name, *token) != Some(worker) {
                return wrong(
                    "vms",
                    format!(
                        "a node lists that {name} runs on {worker} with the token {token}, but {worker} never got it"
                    ),
                );
            }
        }
        Ok(())
    }

    pub fn last(&self, vm: &str) -> Option<(usize, u64)> {
        self.begun.get(vm).copied()
    }

    /// Records that a host starts the VM or renews its lease. `others` lists the other hosts that run the VM, including
    /// paused hosts whose lease has not ended.
    pub fn runs(&mut self, vm: &str, host: usize, token: u64, others: &[(usize, u64)]) -> Verdict {
        if let Some((other, under)) = others.first() {
            return wrong("vms", format!("{vm} runs on w{host} under {token} and on w{other} under {under} at once"));
        }
        match self.begun.insert(vm.to_owned(), (host, token)) {
            Some((other, under)) if under > token || under == token && other != host => {
                wrong("vms", format!("{vm} runs on w{host} under {token} after it ran on w{other} under {under}"))
            }
            _ => Ok(()),
        }
    }

    /// A VM writes to its disk. Returns true if the disk refused the write. The disk must refuse it once another host
    /// has started the VM.
    pub fn write(&mut self, vm: &str, host: usize, token: u64) -> Result<bool, Violation> {
        let overtaken = self.disks.write(vm, token);
        if !overtaken && self.last(vm) != Some((host, token)) {
            let last = self.last(vm);
            wrong(
                "vms",
                format!(
                    "the disk of {vm} accepted a write of w{host} with the token {token}, but {last:?} started it last"
                ),
            )?;
        }
        Ok(overtaken)
    }
}

/// Checks that the decided field `host` names the holder of the lock. If the lock is free, the field must name no host.
fn check_host(vm: &str, guard: &DocumentRegister) -> Verdict {
    let host = guard.fields.get("host").and_then(|bytes| Value::decode(bytes).ok()).map(Value::into_json);
    let holder = guard.lock.held.as_ref().map(|held| held.holder.as_str());
    if host.as_ref().and_then(|host| host.as_str()) == holder {
        return Ok(());
    }
    let token = guard.lock.token;
    let version = guard.fields.version;
    wrong("vms", format!("version {version} says that {vm} runs on {host:?}, but {holder:?} holds the token {token}"))
}

/// A VM with manual failover keeps running, and starts again only on its own host, until an operator gives an order.
#[derive(Debug, Default)]
pub struct Pins(BTreeMap<usize, Pin>);

#[derive(Debug, Default)]
struct Pin {
    begun: u64,
    ended: u64,
    host: Option<usize>,
}

impl Pins {
    pub fn order_begins(&mut self, vm: usize) {
        let pin = self.0.entry(vm).or_default();
        pin.begun += 1;
        pin.host = None;
    }

    pub fn order_ends(&mut self, vm: usize) {
        self.0.entry(vm).or_default().ended += 1;
    }

    /// The number of orders so far. `None` while one may still take effect.
    pub fn orders(&self, vm: usize) -> Option<u64> {
        self.0.get(&vm).map_or(Some(0), |pin| (pin.begun == pin.ended).then_some(pin.begun))
    }

    /// A supervisor has released the VM. `orders` is their number before the run, if that had manual failover.
    pub fn released(&mut self, vm: usize, host: usize, orders: Option<u64>) {
        if orders.is_some() && orders == self.orders(vm) {
            self.0.entry(vm).or_default().host = Some(host);
        }
    }

    pub fn check_start(&self, vm: usize, host: usize) -> Verdict {
        match self.0.get(&vm).and_then(|pin| pin.host).filter(|pinned| *pinned != host) {
            Some(pinned) => wrong(
                "vms",
                format!("v{vm} has manual failover, but moves from {} by itself", crate::node_name(pinned)),
            ),
            None => Ok(()),
        }
    }

    /// A supervisor stops the VM because it has lost the lease.
    pub fn check_loss(&self, vm: usize, orders: Option<u64>, cause: &str) -> Verdict {
        match orders.is_some() && orders == self.orders(vm) {
            true => wrong("vms", format!("v{vm} has manual failover, but stops: {cause}")),
            false => Ok(()),
        }
    }
}
