//! The parameters of `GET /v1/docs/{collection}` that filter, sort and count documents.

use folkmoot_contract::Findings;
use folkmoot_core::query::FILTER_BYTES_MAX;
use folkmoot_node::data::find::{FindError, Found, Paging, Query};

use super::docs::{PREFIX, Page};
use super::history::{self, AT};
use crate::http::operation::{Ask, Outcome};
use crate::http::problem::{Kind, Problem};
use crate::http::query::{LIMIT, Parameter};
use crate::http::room::Place;

static WHERE: Parameter = Parameter::text(
    "where",
    FILTER_BYTES_MAX,
    "Only documents for which this CEL expression is true: `host == \"ash\" && memory_mb > 1024`. A missing field is \
     null. The node refuses a bare name that is not in the schema or in any document. It never refuses `doc.name`.",
);
static SORT: Parameter = Parameter::text(
    "sort",
    FILTER_BYTES_MAX,
    "The fields to sort by: `host,-memory_mb`. A minus puts the largest value first. `next` is then a cursor. It is \
     valid at this node only, with the same `prefix`, `where` and `sort`.",
);
static SELECT: Parameter =
    Parameter::text("select", FILTER_BYTES_MAX, "Return only these fields: `host,labels.env`. A missing one is null.");
static COUNT_BY: Parameter = Parameter::text(
    "count_by",
    FILTER_BYTES_MAX,
    "Return `groups` instead of documents: the number of documents for each value of this field. Without `limit`, the \
     answer has all groups.",
);
static EXPLAIN: Parameter =
    Parameter::flag("explain", "Say in `explain` which indexes were used. Needs access to the whole collection.");

pub(crate) static PARAMETERS: [&Parameter; 5] = [&WHERE, &SORT, &SELECT, &COUNT_BY, &EXPLAIN];
pub(crate) const OF_SEARCHES: &[Kind] = &[Kind::BadQuery, Kind::CursorExpired, Kind::QueryTooLarge];

/// Returns true if the request is more than a plain list.
pub(crate) fn is_search(ask: &Ask) -> bool {
    PARAMETERS.iter().any(|parameter| ask.params.text(parameter).is_some())
}

/// Finds one page. The caller has checked that the client may read all documents with the prefix.
pub(crate) async fn search(ask: &Ask, bytes_max: usize) -> Outcome<Page> {
    // An index has all documents of the collection. So `explain` reveals facts about documents outside the prefix.
    if ask.params.flag(&EXPLAIN) {
        ask.caller.check_all(&format!("{}/", ask.name()))?;
    }
    let query = query(ask)?;
    let _permit = enter(ask).await?;
    let paging = Paging { after: ask.params.after().map(str::to_owned), bytes_max };
    let Found { items, after_items, next, groups, warning, explanation, coverage } =
        ask.node.find(ask.name(), &query, paging).await?;
    ask.caller.check_current(&ask.node)?;
    let findings = Findings { groups, warning, explain: ask.params.flag(&EXPLAIN).then_some(explanation) };
    Ok(Page { items, after_items, next, coverage, findings })
}

/// Takes the permit for a search. A search can take long, so it gives back the permit that writes need.
pub(crate) async fn enter(ask: &Ask) -> Outcome<Place> {
    ask.wait_for_others().await?;
    ask.api.rooms.searches.enter_as(ask.caller.token().map(|token| token.id.as_str())).await
}

fn query(ask: &Ask) -> Outcome<Query> {
    let text = |parameter| ask.params.text(parameter).map(str::to_owned);
    let is_count = ask.params.text(&COUNT_BY).is_some();
    Ok(Query {
        prefix: text(&PREFIX).unwrap_or_default(),
        filter: text(&WHERE),
        sort: text(&SORT),
        select: text(&SELECT),
        count_by: text(&COUNT_BY),
        at: history::moment(ask, &AT)?,
        limit: (!is_count || ask.params.text(&LIMIT).is_some()).then(|| ask.params.limit()),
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
            FindError::CursorExpired => Self::new(Kind::CursorExpired, said),
            FindError::TooManyToSort
            | FindError::TooManyGroups
            | FindError::GroupTooLong
            | FindError::ResultTooLarge => Self::new(Kind::QueryTooLarge, said),
            FindError::Stopped => Self::new(Kind::Internal, said),
            FindError::Past(error) => error.into(),
            _ => Self::new(Kind::Internal, said),
        }
    }
}
