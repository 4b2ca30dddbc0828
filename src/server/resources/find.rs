//! The parameters of `GET /v1/docs/{collection}` that filter, sort and count documents.

use folkmoot_core::query::{COLUMNS_BYTES_MAX, FILTER_BYTES_MAX};
use folkmoot_node::EmbedError;
use folkmoot_node::data::find::{FindError, Found, Paging, Query};

use super::docs::PREFIX;
use super::history::{self, AT};
use crate::http::operation::{ApiRequest, HandlerResult};
use crate::http::permits::Permit;
use crate::http::problem::{Kind, Problem};
use crate::http::query::{LIMIT, Parameter};

static WHERE: Parameter = Parameter::text(
    "where",
    FILTER_BYTES_MAX,
    "Only documents for which this CEL expression is true: `host == \"ash\" && memory_mb > 1024`. A missing field is \
     null. The node refuses a bare name that is not in the schema or in any document. It never refuses `doc.name`.",
);
static SORT: Parameter = Parameter::text(
    "sort",
    COLUMNS_BYTES_MAX,
    "The fields to sort by: `host,-memory_mb`. A minus puts the largest value first. `next` is then a cursor. It is \
     valid at this node only, with the same `prefix`, `where` and `sort`.",
);
static SELECT: Parameter =
    Parameter::text("select", COLUMNS_BYTES_MAX, "Return only these fields: `host,labels.env`. A missing one is null.");
static COUNT_BY: Parameter = Parameter::text(
    "count_by",
    COLUMNS_BYTES_MAX,
    "Return `groups` instead of documents: the number of documents for each value of this field. Without `limit`, the \
     answer has all groups.",
);
static SUM: Parameter = Parameter::text(
    "sum",
    COLUMNS_BYTES_MAX,
    "Return `groups` with the sum of the numbers at this path. Without `count_by`, all matches are one group.",
);
static DELIMITERS: Parameter = Parameter::text(
    "delimiters",
    16,
    "Return only the first match of each folder. Ids are in one folder if they are equal up to their first of these \
     characters after `prefix`. With `/`, the ids `a/1`, `a/2`, `b/1` and `c` give `a/1`, `b/1` and `c`.",
);
pub(super) static EXPLAIN: Parameter =
    Parameter::flag("explain", "Say in `explain` which indexes were used. Needs access to the whole collection.");

pub(crate) static PARAMETERS: [&Parameter; 7] = [&WHERE, &SORT, &SELECT, &COUNT_BY, &SUM, &DELIMITERS, &EXPLAIN];
pub(crate) const OF_SEARCHES: &[Kind] = &[Kind::BadQuery, Kind::CursorExpired, Kind::QueryTooLarge];

/// Returns true if the request is more than a plain list.
pub(crate) fn is_search(req: &ApiRequest) -> bool {
    PARAMETERS.iter().any(|parameter| req.params.text(parameter).is_some())
}

/// Finds one page. The caller has checked that the client may read all documents with the prefix.
pub(crate) async fn search(req: &ApiRequest, bytes_max: usize) -> HandlerResult<Found> {
    // An index has all documents of the collection. So `explain` reveals facts about documents outside the prefix.
    if req.params.flag(&EXPLAIN) {
        req.caller.check_all(&format!("{}/", req.name()))?;
    }
    let query = query(req)?;
    let _permit = enter(req).await?;
    let delimiters = req.params.text(&DELIMITERS).unwrap_or_default().to_owned();
    let paging = Paging { after: req.params.after().map(str::to_owned), bytes_max, is_for_json: true, delimiters };
    let found = req.node.find(req.name(), &query, paging).await?;
    req.caller.check_current(&req.node)?;
    Ok(found)
}

/// Takes the permit for a search. A search can take long, so it gives back the permit that writes need.
pub(crate) async fn enter(req: &ApiRequest) -> HandlerResult<Permit> {
    req.wait_for_others().await?;
    req.api.pools.searches.enter_as(req.caller.token().map(|token| token.id.as_str())).await
}

fn query(req: &ApiRequest) -> HandlerResult<Query> {
    let text = |parameter| req.params.text(parameter).map(str::to_owned);
    let is_count = req.params.text(&COUNT_BY).or(req.params.text(&SUM)).is_some();
    history::moment(req, &AT)?;
    Ok(Query {
        prefix: text(&PREFIX).unwrap_or_default(),
        filter: text(&WHERE),
        sort: text(&SORT),
        select: text(&SELECT),
        count_by: text(&COUNT_BY),
        sum: text(&SUM),
        at: text(&AT),
        limit: (!is_count || req.params.text(&LIMIT).is_some()).then(|| req.params.limit()),
    })
}

impl From<FindError> for Problem {
    fn from(error: FindError) -> Self {
        let said = error.to_string();
        match error {
            FindError::Query { part, error } => Self::new(Kind::BadQuery, said)
                .with("parameter", part)
                .with("column", error.column)
                .with("fields", error.fields),
            FindError::Broken(broken) => broken.into(),
            FindError::Combination(_) | FindError::OutOfRange { .. } => Self::new(Kind::BadParameter, said),
            FindError::Vector(_) | FindError::Dimensions { .. } => Self::new(Kind::BadVector, said),
            FindError::Embed(EmbedError::NoEndpoint) => Self::new(Kind::BadVector, said),
            FindError::Embed(_) => Self::new(Kind::NoEmbeddings, said),
            FindError::CursorExpired => Self::new(Kind::CursorExpired, said),
            FindError::TooManyToSort
            | FindError::TooManyGroups
            | FindError::GroupTooLong
            | FindError::SumTooLarge
            | FindError::ResultTooLarge => Self::new(Kind::QueryTooLarge, said),
            FindError::Stopped => Self::new(Kind::Internal, said),
            FindError::Past(error) => error.into(),
            _ => Self::new(Kind::Internal, said),
        }
    }
}
