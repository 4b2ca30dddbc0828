//! A resource that checks fencing tokens. It refuses the writes of a holder that was paused for longer than its lease.
//!
//! `cargo run --example fenced_resource`

use std::time::Duration;

use folkmoot::quorum::LockOptions;
use folkmoot::{FencingToken, Node};

/// The resource that the lock protects. It remembers the highest token that it has seen, and refuses lower ones.
#[derive(Debug, Default)]
struct Disk {
    highest: Option<FencingToken>,
    content: Vec<String>,
}

impl Disk {
    fn write(&mut self, token: FencingToken, line: &str) -> Result<(), String> {
        if let Some(highest) = self.highest.filter(|highest| token < *highest) {
            return Err(format!("token {token} is stale: the resource has seen token {highest}"));
        }
        self.highest = Some(token);
        self.content.push(line.to_owned());
        Ok(())
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::builder().start().await?;
    let lock = node.lock("disk");
    let lease = Duration::from_millis(500);
    let mut disk = Disk::default();

    let ada = lock.acquire(&LockOptions { lease, ..LockOptions::of("ada") }).await?;
    disk.write(ada.token(), "ada: first")?;
    // This blocks the only thread, so that Ada's guard cannot renew, just as if her process were paused.
    std::thread::sleep(2 * lease);
    let bob = lock.acquire(&LockOptions::of("bob")).await?;
    disk.write(bob.token(), "bob: second")?;
    // Ada continues with a write that she had prepared before the pause.
    let refused = disk.write(ada.token(), "ada: third").expect_err("the disk has seen a later token");
    println!("ada is refused: {refused}");
    println!("her guard says: {}", ada.lost().await);
    println!("the disk contains {:?}", disk.content);
    assert_eq!(disk.content, ["ada: first", "bob: second"]);
    bob.release().await?;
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
