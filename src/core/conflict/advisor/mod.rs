//! The advisor is a small model that learns how the operators of a cluster resolve conflicts.
//!
//! People decide conflicts by hand, and the cluster keeps each decision. When there are enough decisions, [`train`]
//! builds a [`Model`]. For a new [`Case`], the model predicts which of the [`STRATEGIES`] people would choose. It also
//! reports its confidence. It abstains, with a reason, if the confidence is below [`ANSWER_FROM`] or if it has seen too
//! few decisions. The model only advises. The conflict policy decides what to do with the advice.
//!
//! The model is softmax regression over named features ([`features`]), so [`explain`] can name the features that led to
//! the advice. One node trains the model and gives it to the others as a JSON text. For the same model and case, every
//! node computes exactly the same result. To ensure this, the weights are integers, IEEE 754 operations run in a fixed
//! order, and `libm` computes the exponential in software.
//!
//! Nothing here knows how a case is detected, how decisions are stored, or what time it is.
//!
//! Start reading at [`case`], then [`features`], [`model`] and [`training`].

pub(crate) mod evaluation;
pub(crate) mod explanation;
pub(crate) mod features;
pub(crate) mod habit;
pub mod model;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod simulated;
#[cfg(test)]
mod tests;
pub mod trained_model;
pub mod training;

pub use case::{Case, Decision, Kind, Malformed, STRATEGIES, Severity};
pub use evaluation::{Evaluation, Reliability, evaluate, split_by_time};
pub use explanation::{Contribution, Explanation, explain};
pub(crate) use folkmoot_base::advisor as case;
pub use habit::Habits;
pub use model::{ANSWER_FROM, AbstainReason, Advice, Model, ModelParseError};
pub use trained_model::TrainedModel;
pub use training::{TooFew, train};
