//! The types of fields.

use serde_json::{Value as Json, json};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Undeclared,
    Lww,
    Contested(Resolver),
    Mv,
    Fww,
    Max,
    Min,
    Flag { disable_wins: bool },
    Orset,
    Gset,
    Pncounter,
    Gcounter,
    Map,
    Text,
    Json,
}

/// A resolver with fixed settings. [`Schema::to_json`] shows them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resolver {
    LastWriter,
    FirstWriter,
    KeepAll,
    Max,
    Min,
    Union,
    DeepMerge,
    Priority,
    Prioritize,
    Discard,
    ThreeWay,
    SumOfChanges,
    Text,
    Rollback,
    Expr,
    Manual,
}

/// The `order` of the resolver `priority`.
pub const ORDER: [&str; 2] = ["b", "c"];
/// The invariant for the resolver `rollback`: the largest valid value. In a map, it holds for the key `a`.
pub const VALID_MAX: i64 = 10;

#[derive(Clone, Debug, PartialEq)]
pub struct Field {
    pub name: &'static str,
    pub former_name: Option<&'static str>,
    pub kind: Kind,
    /// The type of the keys of a map.
    pub inner: Kind,
    pub default: Option<Json>,
}

/// All fields that clients write, also the undeclared ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Schema(pub Vec<Field>);

impl Kind {
    pub(crate) fn accepts(self, value: &Json) -> bool {
        match self {
            Kind::Max | Kind::Min => value.is_number() || value.is_string() || value.is_boolean(),
            Kind::Flag { .. } => value.is_boolean(),
            Kind::Orset | Kind::Gset => value.is_array(),
            Kind::Pncounter => value.is_i64(),
            Kind::Gcounter => value.is_u64(),
            Kind::Map => value.is_object(),
            Kind::Text => value.is_string(),
            _ => true,
        }
    }

    pub(crate) fn keeps_base(self) -> bool {
        use Resolver::{Discard, Rollback, SumOfChanges, Text, ThreeWay};
        matches!(self, Kind::Contested(Discard | ThreeWay | SumOfChanges | Text | Rollback))
    }

    fn to_json(self) -> Json {
        match self {
            Kind::Contested(resolver) => {
                let mut json = resolver.to_json();
                json["type"] = json!("contested");
                json
            }
            Kind::Flag { disable_wins: true } => json!({"type": "flag", "disable_wins": true}),
            Kind::Flag { .. } => json!({"type": "flag"}),
            _ => json!({"type": format!("{self:?}").to_lowercase()}),
        }
    }
}

impl Resolver {
    fn to_json(self) -> Json {
        match self {
            Self::LastWriter => json!({"resolver": "last_writer"}),
            Self::FirstWriter => json!({"resolver": "first_writer"}),
            Self::KeepAll => json!({"resolver": "keep_all"}),
            Self::DeepMerge => json!({"resolver": "deep_merge"}),
            Self::Priority => json!({"resolver": "priority", "order": ORDER}),
            Self::Prioritize => json!({"resolver": "prioritize", "by": ["confidence", "recency"]}),
            Self::ThreeWay => json!({"resolver": "three_way", "merge": {"default": "newest", "removal": "loses"}}),
            Self::SumOfChanges => json!({"resolver": "three_way", "merge": {"default": "sum_of_changes"}}),
            Self::Expr => json!({"resolver": "expr", "expr": "siblings[0].value + siblings[1].value"}),
            _ => json!({"resolver": format!("{self:?}").to_lowercase()}),
        }
    }
}

impl Field {
    pub fn new(name: &'static str, kind: Kind, inner: Kind) -> Self {
        Self { name, former_name: None, kind, inner, default: None }
    }

    pub(crate) fn is_named(&self, name: &str) -> bool {
        self.name == name || self.former_name == Some(name)
    }

    fn to_json(&self) -> Json {
        let mut json = self.kind.to_json();
        if self.inner != Kind::Undeclared {
            json = self.inner.to_json();
            json["inner"] = std::mem::replace(&mut json["type"], json!("map"));
        }
        if let Some(name) = self.former_name {
            json["renamed_from"] = json!([name]);
        }
        if let Some(default) = &self.default {
            json["default"] = default.clone();
        }
        json
    }

    fn invariant(&self) -> Option<Json> {
        let name = self.name;
        let rollback = Kind::Contested(Resolver::Rollback);
        let check = match (self.kind == rollback, self.inner == rollback) {
            (true, _) => format!("!has(doc.{name}) || doc.{name} <= {VALID_MAX}"),
            (_, true) => format!("!has(doc.{name}) || !has(doc.{name}.a) || doc.{name}.a <= {VALID_MAX}"),
            _ => return None,
        };
        Some(json!({"name": name, "class": "invariant", "check": check}))
    }
}

impl Schema {
    pub(crate) fn field(&self, name: &str) -> Option<&Field> {
        self.0.iter().find(|field| field.is_named(name))
    }

    /// The schema as `folkmoot schema put` takes it.
    pub fn to_json(&self) -> Json {
        let declared = self.0.iter().filter(|field| field.kind != Kind::Undeclared);
        let fields = crate::Fields::from_iter(declared.map(|field| (field.name.to_owned(), field.to_json())));
        json!({"fields": fields, "rules": Vec::from_iter(self.0.iter().filter_map(Field::invariant))})
    }
}
