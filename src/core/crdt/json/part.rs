//! Reads the Automerge document of a `json` field into a tree, in which each object, list and scalar keeps the id of
//! the op that wrote it. The ids let an edit address a part, and let a merge recognize the part in another version.

use automerge::{AutoCommit, ObjId, ObjType, Prop, ReadDoc, ScalarValue, Value};
use serde_json::{Map, Value as Json};

use super::list;
use crate::crdt::alignment::{ElementIdentity, identity_by};

/// A node in the tree of a `json` field's value: an object, a list or a scalar as readers see it, with its Automerge id
/// and its children.
#[derive(Debug)]
pub struct JsonNode {
    /// The Automerge op that wrote this part.
    pub id: ObjId,
    /// The concurrent values at the same place that lost against this one.
    pub hidden: Vec<ObjId>,
    /// The key or the index under which the parent stores this part.
    pub prop: Prop,
    /// The scalar. For an object or a list, this is an empty one, and the content is in `children`.
    pub value: Json,
    /// The members are sorted by their keys.
    pub children: Vec<JsonNode>,
}

impl JsonNode {
    pub fn at(document: &AutoCommit, parent: &ObjId, prop: Prop) -> Option<Self> {
        let mut values = document.get_all(parent, prop.clone()).ok()?;
        let (value, id) = values.pop()?;
        let (value, props): (Json, Vec<Prop>) = match value {
            Value::Object(ObjType::List) => {
                (Json::Array(Vec::new()), list::elements(document, &id).iter().map(|it| it.stored.into()).collect())
            }
            Value::Object(ObjType::Text) => (document.text(&id).ok()?.into(), Vec::new()),
            Value::Object(_) => (Map::new().into(), document.keys(&id).map(Prop::from).collect()),
            Value::Scalar(scalar) => (from_scalar(&scalar), Vec::new()),
        };
        let children = props.into_iter().filter_map(|prop| Self::at(document, &id, prop)).collect();
        Some(Self { id, hidden: values.iter().map(|(_, id)| id.clone()).collect(), prop, value, children })
    }

    pub fn to_json(&self) -> Json {
        match &self.value {
            Json::Array(_) => self.children.iter().map(Self::to_json).collect(),
            Json::Object(_) => self.children.iter().filter_map(|it| Some((it.key()?, it.to_json()))).collect(),
            scalar => scalar.clone(),
        }
    }

    /// `None` for an element of a list.
    pub fn key(&self) -> Option<&str> {
        if let Prop::Map(key) = &self.prop { Some(key) } else { None }
    }

    pub fn member(&self, key: &str) -> Option<&Self> {
        self.children.binary_search_by(|child| child.key().cmp(&Some(key))).ok().map(|at| &self.children[at])
    }

    pub fn identity(&self) -> Option<ElementIdentity<'_>> {
        identity_by(|name| Some(&self.member(name)?.value))
    }

    /// This part, and all parts inside it.
    pub fn descendants(&self) -> impl Iterator<Item = &Self> {
        let mut open = vec![self];
        std::iter::from_fn(move || open.pop().inspect(|part| open.extend(&part.children)))
    }
}

/// An object or a list without content.
pub fn empty(kind: ObjType) -> Json {
    if kind == ObjType::List { Json::Array(Vec::new()) } else { Map::new().into() }
}

pub fn from_scalar(scalar: &ScalarValue) -> Json {
    match scalar {
        ScalarValue::Boolean(on) => (*on).into(),
        ScalarValue::Str(text) => text.as_str().into(),
        ScalarValue::Int(int) => (*int).into(),
        ScalarValue::Uint(int) => (*int).into(),
        ScalarValue::F64(float) => (*float).into(),
        // No value is written as another type.
        _ => Json::Null,
    }
}
