//! A program resolves conflicts with its own rule.
//!
//! Two nodes count the stock of a shop. During a network partition, both sell apples, and both write the remaining
//! number. No built-in resolver can merge the two numbers. The program registers a resolver that subtracts the sales of
//! both sides, and a schema selects it.
//!
//! ```sh
//! cargo run --example custom_resolver
//! ```

use std::error::Error;

use folkmoot::conflicts::{Case, Resolution};
use folkmoot::contract::ConflictFilter;
use folkmoot::document::Edit;
use folkmoot::schemas::Schema;
use folkmoot::testing::TestCluster;
use folkmoot::{Durability, Node};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Shelf {
    left: i64,
}

/// Subtracts the sales of both sides from the old stock. Every node calls this function itself, and can call it again
/// at any read. So the result must depend only on `case`: the siblings, the value before them, and the other fields.
fn sold_on_both_sides(case: &Case<'_>) -> Result<Value, String> {
    let number = |value: &Value| value.as_i64().ok_or_else(|| format!("{value} is not a whole number"));
    let before = case.base().map_err(|reason| reason.to_string())?;
    let before = number(before)?;
    let counts: Vec<i64> = case.values().map(number).collect::<Result<_, _>>()?;
    let sold: i64 = counts.iter().map(|left| before - left).sum();
    Ok(json!((before - sold).max(0)))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Every node of the cluster must register the resolver. If a node does not, its list of conflicts reports this.
    let cluster = TestCluster::start_with(2, |_, node| node.resolver("sold_on_both_sides", sold_on_both_sides)).await?;
    let [front, back] = cluster.nodes() else { unreachable!() };

    // With `keeps_base`, each write also stores the value that it replaces.
    declare(front).await?;
    let here = front.collection::<Shelf>("shelves")?;
    let there = back.collection::<Shelf>("shelves")?;
    here.put("apples", &Shelf { left: 10 }).await?;
    cluster.settle().await?;

    // Cut the network. Both sides sell apples.
    let cut = cluster.partition(&[&[front], &[back]]);
    let sold = |left: i64| vec![Edit::set("left", left)];
    here.edit("apples", sold(7)).await?;
    there.edit("apples", sold(6)).await?;
    println!("front has {:?}, back has {:?}", here.get("apples").await?, there.get("apples").await?);

    drop(cut);
    cluster.settle().await?;
    // This side sold 3 of 10, and the other side sold 4.
    assert_eq!(here.get("apples").await?, Some(Shelf { left: 3 }));
    assert_eq!(there.get("apples").await?, Some(Shelf { left: 3 }));

    let (conflicts, _) = front.conflicts().list(&ConflictFilter::default(), 10)?;
    let [conflict] = &conflicts[..] else { return Err(format!("one conflict, not {conflicts:?}").into()) };
    let value = conflict.value.as_ref().ok_or("the conflict has no value")?;
    println!("{} has {value} left, after the sales of both sides", conflict.document);
    assert_eq!(back.conflicts().get(&conflict.id)?.as_ref(), Some(conflict), "both nodes show the same conflict");

    // Somebody counts the apples, and resolves the conflict.
    let counted = Resolution::Value(json!(2));
    front.conflicts().resolve(&conflict.id, &counted, "ada", false, Durability::Local).await?;
    cluster.settle().await?;
    assert_eq!(there.get("apples").await?, Some(Shelf { left: 2 }));
    assert!(back.conflicts().get(&conflict.id)?.is_none());
    println!("ada counted 2, and both nodes say so");

    cluster.shutdown().await;
    Ok(())
}

/// Declares the schema. It is a document, so every node gets it.
async fn declare(node: &Node) -> Result<(), Box<dyn Error>> {
    let left = json!({ "type": "contested", "resolver": "custom", "custom": "sold_on_both_sides", "keeps_base": true });
    let definition = json!({ "fields": { "left": left } });
    node.schemas().set("shelves", &Schema::from_json(&definition.to_string())?).await?;
    Ok(())
}

#[test]
fn it_runs() {
    main().unwrap();
}
