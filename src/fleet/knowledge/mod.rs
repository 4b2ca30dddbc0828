//! Knowledge: statements shared by agents, and the search for duplicates and contradictions among them.
//!
//! An [`Item`] is one document `knowledge/<id>`. A [`SimilarityIndex`] holds items. For a given item it finds
//! *duplicates*, *contradictions* and *overlaps*. `docs/fleet/knowledge.md` defines these classes, and lists the limits
//! of the detection.
//!
//! These files take part in a comparison:
//!
//! | file | |
//! |---|---|
//! | [`item`] | the document and its size limits |
//! | `text` | splits a text into clauses of terms |
//! | `grammar` | what the small words before a term say about it |
//! | `lexicon` | the meaning of single words: synonyms, opposites, negators, units |
//! | `quantity` | numbers with units and bounds, and names with numbers |
//! | `align` | compares two clauses term by term |
//! | `contradiction` | decides whether two clauses exclude each other |
//! | `compare` | compares two texts and returns a verdict |
//! | [`index`] | stores items, and selects the pairs to compare |
//!
//! `ranking` serves searches: a [`TextQuery`] ranks texts by their [`TermFrequencies`]. `tokenizer` finds the words of
//! a text, and `stemming` relates their forms. Neither takes part in a comparison.
//!
//! [`statement`] reads items from their documents, and also the *observations* in the memories of agents. [`conflicts`]
//! knows which of these statements are superseded. A node and its upkeep both use the two modules to follow the
//! documents, and use a [`schedule`] to stagger their work among the members.
//!
//! `tests/knowledge.rs` measures accuracy and speed. The order in which items arrive does not matter: the same items
//! give the same findings on every node.

mod align;
mod compare;
pub mod conflicts;
mod contradiction;
mod grammar;
pub(crate) mod index;
pub mod item;
mod lexicon;
mod quantity;
mod ranking;
pub mod schedule;
pub mod statement;
mod stemming;
mod text;
mod tokenizer;

pub use compare::{Class, Options, TextRelation, Why, compare};
pub use grammar::split_list_number;
pub use index::{Finding, IndexInsertError, SimilarityIndex};
pub use item::{Invalid, Item};
pub use ranking::{SearchHit, TermFrequencies, TextQuery};
