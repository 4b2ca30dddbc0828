//! The advisor: a small model of how a cluster's own people settled their conflicts.
//!
//! People decide conflicts by hand, and the cluster keeps each decision. From enough of them, [`train`] learns a
//! [`Model`]. For a new [`Case`] it names the strategy that people would likely choose, one of [`STRATEGIES`], and its
//! confidence. It abstains, with a reason, if the confidence is below [`ANSWER_FROM`] or if it has seen too few
//! decisions. It only advises. The policy that asked decides what to do with the advice.
//!
//! The model is softmax regression over named features ([`features`]), so [`explain`] can name the features that
//! decided. One node trains the model and gives it to the others as a JSON text. From the same text and the same case
//! every node computes the same bits: whole-number weights, IEEE 754 arithmetic in a fixed order, and an exponential in
//! software (`libm`).
//!
//! Nothing here knows how a case is detected, how decisions are stored, or what time it is.
//!
//! Start reading at [`case`], then [`features`], [`model`] and [`training`].

pub mod case;
pub mod evaluation;
pub mod explanation;
pub mod features;
pub mod habit;
pub mod model;
pub mod simulated;
#[cfg(test)]
mod tests;
pub mod trained_model;
pub mod training;

pub use case::{Case, Decision, Kind, Malformed, STRATEGIES, Severity};
pub use evaluation::{Evaluation, Reliability, evaluate, split_by_time};
pub use explanation::{Contribution, Explanation, explain};
pub use habit::Habits;
pub use model::{ANSWER_FROM, Advice, Model, Unreadable, Why};
pub use trained_model::TrainedModel;
pub use training::{TooFew, train};
