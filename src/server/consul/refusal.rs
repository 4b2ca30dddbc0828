//! Errors in Consul's form: a status and one line of text.

use axum::http::StatusCode;
use folkmoot_fleet::services::ServiceError;
use folkmoot_node::Error;

use crate::http::problem::Problem;

#[derive(Debug)]
pub(crate) struct Refusal(pub StatusCode, pub String);

impl Refusal {
    pub fn bad(text: impl Into<String>) -> Self {
        Self(StatusCode::BAD_REQUEST, text.into())
    }

    pub fn unsupported(text: impl Into<String>) -> Self {
        Self(StatusCode::NOT_IMPLEMENTED, text.into())
    }
}

impl From<Problem> for Refusal {
    fn from(problem: Problem) -> Self {
        let status = match problem.status() {
            // Consul's clients take 401 to mean that tokens are turned off.
            StatusCode::UNAUTHORIZED => StatusCode::FORBIDDEN,
            StatusCode::UNPROCESSABLE_ENTITY => StatusCode::BAD_REQUEST,
            status => status,
        };
        Self(status, problem.detail().to_owned())
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        Problem::from(error).into()
    }
}

impl From<ServiceError> for Refusal {
    fn from(error: ServiceError) -> Self {
        Problem::from(error).into()
    }
}
