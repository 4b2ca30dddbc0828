//! A resource that checks fencing tokens. It refuses the writes of a holder that was paused for longer than its lease.
//!
//! `cargo run --example fenced_resource`

use std::time::Duration;

use folkmoot::Node;
use folkmoot::quorum::Grant;

/// The resource that the lock protects. It remembers the highest token that it has seen, and refuses lower ones.
#[derive(Debug, Default)]
struct Disk {
    highest: u64,
    content: Vec<String>,
}

impl Disk {
    fn write(&mut self, grant: &Grant, line: &str) -> Result<(), String> {
        if grant.token < self.highest {
            return Err(format!("token {} is stale: the resource has seen token {}", grant.token, self.highest));
        }
        self.highest = grant.token;
        self.content.push(format!("{}: {line}", grant.holder));
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::builder().start().await?;
    let lock = node.lock("disk");
    let lease = Duration::from_millis(300);
    let mut disk = Disk::default();

    let ada = lock.acquire("ada", lease, Duration::ZERO).await?;
    disk.write(&ada, "first")?;
    // Ada is paused. Bob waits for the lock, and gets it after her lease has run out.
    let bob = lock.acquire("bob", lease, Duration::from_secs(5)).await?;
    disk.write(&bob, "second")?;
    // Ada continues, and does not know that she has lost the lock.
    let refused = disk.write(&ada, "third").expect_err("the disk has seen a later token");
    println!("ada is refused: {refused}");
    println!("the disk contains {:?}", disk.content);
    assert_eq!(disk.content, ["ada: first", "bob: second"]);
    lock.release(bob.token).await?;
    node.shutdown().await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_stale_holder_is_refused_by_the_resource() {
        super::main().expect("the example runs");
    }
}
