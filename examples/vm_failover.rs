//! A worker that runs a VM is paused. Another worker takes over the VM, and the VM's disk refuses the first one.
//!
//! `cargo run --example vm_failover`

use std::time::Duration;

use folkmoot::vms::{VmRun, VmSpec};
use folkmoot::{FencingToken, Node};

/// The VM's disk. It remembers the highest token that it has seen, and refuses lower ones.
#[derive(Debug, Default)]
struct Disk {
    highest: Option<FencingToken>,
    written_by: Vec<String>,
}

impl Disk {
    fn write(&mut self, run: &VmRun) -> Result<(), String> {
        if let Some(highest) = self.highest.filter(|highest| run.grant.fencing_token() < *highest) {
            return Err(format!("{} is too late: the disk has seen token {highest}", run.worker));
        }
        self.highest = Some(run.grant.fencing_token());
        self.written_by.push(run.worker.clone());
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::builder().start().await?;
    let vms = node.vms();
    let lease = Duration::from_millis(400);
    let mut disk = Disk::default();
    vms.create("web", &VmSpec { cpus: 2, memory_mb: 1024, ..VmSpec::default() }).await?;

    let ash = vms.run("web", "ash", lease, Duration::ZERO).await?;
    let kept = vms.keep(&ash);
    disk.write(&ash)?;
    println!("ash runs the VM with the token {}, as long as it renews its lease", ash.grant.fencing_token());
    // Ash is paused, so nobody renews the lease.
    drop(kept);

    let oak = vms.run("web", "oak", Duration::from_secs(6), Duration::from_secs(30)).await?;
    let mut kept = vms.keep(&oak);
    disk.write(&oak)?;
    println!("oak runs the VM with the token {}, after the lease of ash has run out", oak.grant.fencing_token());
    let refused = disk.write(&ash).expect_err("the disk has seen a later token");
    println!("ash continues, but the disk refuses it: {refused}");
    assert_eq!(disk.written_by, ["ash", "oak"]);
    assert!(vms.get("web")?.split, "there is a conflict until ash reports that it has stopped the VM");

    vms.stop("web", "ash", ash.grant.fencing_token()).await?;
    assert_eq!(vms.get("web")?.host.as_deref(), Some("oak"));
    vms.stop("web", "oak", oak.grant.fencing_token()).await?;
    println!("oak learns that its lease is over: {}", kept.lost().await);
    node.shutdown().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_vm_fails_over_and_its_disk_has_one_writer_at_a_time() {
        super::main().expect("the example runs");
    }
}
